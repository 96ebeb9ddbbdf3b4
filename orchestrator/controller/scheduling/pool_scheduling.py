"""The decision for one node pool: the policy says how much each run gets, and those workers are placed on nodes.

If a run cannot be placed, everything is undone and the policy decides again without it. So nothing is preempted for
such a run, and it blocks no other.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set
from math import gcd
from typing import NamedTuple

from msgspec import Struct, structs

from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Run, Shape
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan
from ripieno.orchestrator.controller.scheduling.fair_share import apply_quotas, sort_by_precedence
from ripieno.orchestrator.controller.scheduling.policy_interface import Gpus, Job, Policy, State
from ripieno.orchestrator.controller.scheduling.victim_selection import iter_victims, make_priority_rule

ROUNDS_BY_USER = 3
"""Rounds after which a run that cannot be placed also stands for the equal runs of other users."""

PATIENT_ROUNDS = 20
"""Rounds after which the runs that do not fit into free resources are left out all at once, to bound the time."""


class _Offer(Struct):
    """The job sizes shared by runs with the same shape, counts and number of slots.

    Attributes:
        positions: For each size, its position in the run's counts. Empty if each count has a size of its own.
        least: The GPUs or CPUs of the fewest workers.
    """

    sizes: Sequence[int]
    positions: Sequence[int]
    held: Gpus
    least: float


class Misfits(NamedTuple):
    """The runs that got no place in a round, and those that got fewer workers than the policy gave them."""

    unplaced: list[Run]
    short: list[Run]


class PoolScheduler:
    """Decides for the runs of one pool.

    Args:
        runs: Those that hold slots in the pool or could, in arrival order.
    """

    def __init__(self, draft: DraftPlan, pool: str, runs: Sequence[Run], policy: Policy) -> None:
        self._draft = draft
        self._pool = pool
        self._policy = policy
        self._runs = {run.id: run for run in runs}
        self._unit = choose_unit(runs) if getattr(policy, "shares_gpus", False) else UNITS
        of_gpus = bool(runs[0].shape.gpu)
        quotas = draft.count_quotas_left(of_gpus, outside=pool)
        self._quotas = {user: units // self._unit for user, units in quotas.items()}
        self._usage = {user: mean * UNITS / self._unit for user, mean in draft.get_usage(of_gpus).items()}
        self._jobs = [self._protect(job) if job.held else job for job in make_jobs(runs, self._unit, draft.plan.slots)]
        free_units = sum(max(0, free.count_units(of_gpus)) for free in draft.free.list_open(pool))
        self._free = free_units // self._unit
        self._capacity = self._free + sum([job.held[0] for job in self._jobs if job.held])
        self._dismissed = draft.dismissed

    def schedule(self) -> None:
        """Change the draft. Each round but the last leaves out or limits a run."""
        draft = self._draft
        mark = draft.mark()
        rounds = 0
        while True:
            allowed = self._apply_quotas()
            misfits = self._place(allowed)
            if not (misfits.unplaced or misfits.short):
                break
            rounds += 1
            reached = {run.id: self._count_size(run, draft.count_workers(run)) for run in misfits.short}
            left_out = self._list_left_out(misfits.unplaced, rounds)
            draft.undo(mark)
            self._restrict_jobs(left_out, reached)
        if len(allowed) < len(self._jobs):
            within_quota = {job.id for job in allowed}
            draft.plan.obstacles.update((job.id, "quota") for job in self._jobs if job.id not in within_quota)

    def _protect(self, job: Job) -> Job:
        """Show the policy what a running job cannot give up."""
        run = self._runs[job.id]
        if not (workers := self._draft.count_protected(run)):
            return job
        first = 0 if job.rigid else bisect_left(job.sizes, min(job.held[0], self._count_size(run, workers)))
        return structs.replace(job, keeps=True, sizes=job.sizes[first:], speeds=job.speeds[first:])

    def _restrict_jobs(self, left_out: Set[str], reached: Mapping[str, int]) -> None:
        for name in left_out:
            self._draft.plan.obstacles.setdefault(name, "no_place")
        self._jobs = [job for job in self._jobs if job.id not in left_out]
        self._jobs = [_limit_job(job, reached[job.id]) if job.id in reached else job for job in self._jobs]

    def _make_state(self, jobs: Sequence[Job]) -> State:
        cluster = self._draft.cluster
        return State(cluster.now_s, 1, self._capacity, jobs, cluster.shares, cluster.change_s, self._usage)

    def _apply_quotas(self) -> Sequence[Job]:
        if not self._quotas:
            return self._jobs
        limited = [job for job in self._jobs if job.user in self._quotas]
        order = sort_by_precedence(State(0.0, 1, self._capacity, limited))  # shares do not reorder one user's jobs
        allowed = {job.id: job for job in apply_quotas(order, self._quotas, self._draft.claims)}
        return [allowed.get(job.id, job) for job in self._jobs if job.id in allowed or job.user not in self._quotas]

    def _place(self, allowed: Sequence[Job]) -> Misfits:
        """Ask the policy, and place what it grants."""
        draft = self._draft
        jobs = [job for job in allowed if job.sizes[0] <= self._capacity]
        granted = self._policy.place(self._make_state(jobs)) if jobs else {}
        changed = {job.id: job for job in jobs if granted.get(job.id, _NOTHING) is not job.held}
        changed = {name: job for name, job in changed.items() if granted.get(name, _NOTHING) != job.held}
        targets = {name: self._count_granted(job, granted.get(name, _NOTHING)) for name, job in changed.items()}
        shrunk = [self._runs[name] for name in targets if targets[name] < draft.count_workers(self._runs[name])]
        grown = [self._runs[name] for name in granted if name in targets]
        grown = [run for run in grown if targets[run.id] > draft.count_workers(run)]
        misfits = self._resize(shrunk, grown, targets)
        if not (misfits.unplaced or misfits.short) and shrunk:
            gains = (granted.get(name, _NOTHING).get(0, 0) - job.held.get(0, 0) for name, job in changed.items())
            unused = self._free - sum(gains)
            losses = {run.id: self._count_loss(changed[run.id], targets[run.id]) for run in shrunk}
            self._dismissed.update(name for name, loss in losses.items() if loss <= unused)
        return misfits

    def _resize(self, shrunk: Sequence[Run], grown: Sequence[Run], targets: Mapping[str, int]) -> Misfits:
        """Shrink runs as far as their budgets allow, and then grow the others."""
        draft = self._draft
        for run in shrunk:
            draft.shrink(run, max(targets[run.id], draft.count_protected(run)))
        yielding = {(run.user, run.priority) for run in shrunk}

        def grow(run: Run) -> bool:
            if draft.grow(run, self._pool, targets[run.id], run.counts[0]):
                return True
            victims = iter_victims(draft, run, make_priority_rule(run, self._policy, yielding))
            return draft.preempt_for(run, self._pool, victims)

        return self._grow_all(grown, targets, grow)

    def _grow_all(self, runs: Iterable[Run], targets: Mapping[str, int], grow: Callable[[Run], bool]) -> Misfits:
        draft = self._draft
        misfits = Misfits([], [])
        hopeless: set[Hashable] = set()
        for run in sorted(runs, key=lambda run: -run.priority):
            if hopeless and not draft.get_slots(run) and self._classify(run) in hopeless:
                misfits.unplaced.append(run)
                continue
            if run.slots and not draft.get_slots(run):  # preempted for a run before it
                continue
            if not grow(run):
                misfits.unplaced.append(run)
                hopeless.add(self._classify(run))
            elif draft.count_workers(run) < targets[run.id]:
                is_smaller = self._count_size(run, draft.count_workers(run)) < self._count_size(run, targets[run.id])
                if is_smaller:
                    misfits.short.append(run)
            elif run.slots and run.shape.gathers:
                draft.gather(run, self._pool)
        return misfits

    def _list_left_out(self, unplaced: Sequence[Run], rounds: int) -> set[str]:
        """Return the waiting runs that are like one of `unplaced`, or all that do not fit if patience has run out."""
        draft = self._draft
        by_user = rounds < ROUNDS_BY_USER
        fits = {self._classify(run, by_user): False for run in unplaced}
        left_out = set()
        for job in self._jobs:
            if job.held or job.id in draft.plan.slots:
                continue
            run = self._runs[job.id]
            kind = self._classify(run, by_user)
            if rounds >= PATIENT_ROUNDS and kind not in fits:
                fits[kind] = draft.free.can_start(run.shape, self._pool, run.counts[0], draft.list_barred(run))
            if not fits.get(kind, True):
                left_out.add(run.id)
        return left_out

    def _classify(self, run: Run, by_user: bool = True) -> Hashable:
        """Return a value that is equal for runs that fit in the same places and may preempt the same runs."""
        reserved = self._draft.reserved
        is_own = self._pool in reserved and reserved[self._pool].run.id == run.id
        places = run.excluded, run.avoided, is_own, bool(reserved) and run.stops_cheaply
        return run.shape, run.counts[0], run.priority, by_user and run.user, run.parent, places

    def _count_size(self, run: Run, workers: int) -> int:
        return _count_size(run.shape, workers, self._unit)

    def _count_loss(self, job: Job, workers: int) -> int:
        return job.held[0] - self._count_size(self._runs[job.id], workers)

    def _count_granted(self, job: Job, gpus: Gpus) -> int:
        """Return the most workers that fit into what the policy gives a job."""
        run = self._runs[job.id]
        units = min(sum(gpus.values()), job.sizes[-1]) * self._unit
        workers = 0
        for count in run.counts:
            if run.shape.count_units(count) > units:
                break
            workers = count
        return workers


_NOTHING: Gpus = {}


def choose_unit(runs: Iterable[Run]) -> int:
    """Return the largest part of a CPU or GPU of which all sizes are multiples."""
    shapes = {run.shape for run in runs}
    return gcd(UNITS, *(shape.count_units(workers) for shape in shapes for workers in (1, 2)))


def make_jobs(runs: Iterable[Run], unit: int, slots: Mapping[str, Sequence[object]]) -> list[Job]:
    """Describe runs with these slots to a policy. Sizes are rounded up to multiples of `unit`."""
    offers: dict[tuple[Shape, tuple[int, ...], int], _Offer] = {}
    jobs = []
    for run in runs:
        key = run.shape, run.counts, len(slots.get(run.id, ()))
        offer = offers.get(key) or offers.setdefault(key, _make_offer(*key, unit))
        speeds = run.speeds
        if speeds and offer.positions:
            speeds = [speeds[position] for position in offer.positions]
        jobs.append(
            Job(
                run.id,
                run.user,
                run.arrived_s,
                offer.sizes,
                speeds,
                run.left,
                offer.held,
                run.changed_s,
                run.served_gpu_s,
                run.long_s,
                run.priority,
                run.keeps,
                run.served_gpu_s / offer.least,
            )
        )
    return jobs


def _make_offer(shape: Shape, counts: Sequence[int], slots: int, unit: int) -> _Offer:
    positions = {_count_size(shape, count, unit): position for position, count in enumerate(counts)}
    workers = (slots - bool(shape.aggregator_cpu)) // shape.hosts
    held = {0: _count_size(shape, workers, unit)} if slots else _NOTHING
    return _Offer(
        tuple(positions),
        tuple(positions.values()) if len(positions) < len(counts) else (),
        held,
        max(1, shape.count_units(counts[0])) / UNITS,
    )


def _count_size(shape: Shape, workers: int, unit: int) -> int:
    return -(-shape.count_units(workers) // unit)


def _limit_job(job: Job, size: int) -> Job:
    """Remove a job's sizes above `size`, except its smallest."""
    count = max(1, sum(offered <= size for offered in job.sizes))
    return structs.replace(job, sizes=job.sizes[:count], speeds=job.speeds[:count])
