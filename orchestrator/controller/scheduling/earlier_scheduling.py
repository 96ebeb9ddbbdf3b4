"""The scheduling decision of releases up to 0.4.0, with which their decision logs are replayed.

It knew no loss budget. Timers in `goodput` decided on preemptions, and only a run that the policy had granted could
reserve nodes.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence, Set
from dataclasses import dataclass
from math import log2

import numpy as np
from msgspec import structs

from ripieno.orchestrator.controller.scheduling import POLICIES, Goodput, Policy, State, decision
from ripieno.orchestrator.controller.scheduling.cluster_model import Cluster, Plan, Reservation, Run
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan, ReservedNodes
from ripieno.orchestrator.controller.scheduling.goodput_policy import (
    AllocationSteps,
    Flags,
    Ints,
    JobArrays,
    compute_allocation_steps,
)
from ripieno.orchestrator.controller.scheduling.loss_budget import LOSES_NOTHING
from ripieno.orchestrator.controller.scheduling.pool_scheduling import Misfits, PoolScheduler

HOUR_S = 3600.0


@dataclass(frozen=True, slots=True)
class TimedGoodput(Goodput):
    """Rigid jobs in their first hour and jobs that have waited for `patience_h` go first, and then unmeasured jobs."""

    patience_h: float = 4.0

    def _list_steps(self, state: State, offers: JobArrays, protected: Flags, groups: Ints) -> AllocationSteps:
        since_s = state.now_s - np.array(
            [job.arrived_s if job.changed_s is None else job.changed_s for job in state.jobs]
        )
        fresh = (offers.sizes[1:] == 0).all(axis=0) & (offers.held > 0) & (since_s < HOUR_S)
        guaranteed = protected | ((offers.held == 0) & (since_s > HOUR_S * self.patience_h))
        urgent = guaranteed | offers.unknown | fresh
        values = self._compute_values(state, offers)
        steps = compute_allocation_steps(
            offers.sizes, values, urgent, guaranteed, groups, state.gpus, np.ones_like(urgent)
        )
        promised = (guaranteed | fresh)[steps.job] & np.isinf(steps.gain)
        return steps.select(np.argsort(~promised, kind="stable"))


def make_earlier_policy(name: str, options: Mapping[str, object]) -> Policy:
    """Return the policy that had this name."""
    return {**POLICIES, "goodput": TimedGoodput}[name](**options)


def decide_without_budgets(cluster: Cluster, policy: Policy) -> Plan:
    """Decide as release 0.4.0 did."""
    runs = [structs.replace(run, cost=LOSES_NOTHING) for run in cluster.runs]
    draft = _Draft(structs.replace(cluster, runs=runs))
    decision.repair_runs(draft, policy)
    for pool, listed in decision.choose_pools(draft).items():
        if selected := decision.select_runs(draft, pool, listed):
            _ReservingScheduler(draft, pool, selected, policy).schedule()
        decision.restore_displaced_runs(draft)
    for pool, reserved in draft.reserved.items():
        if not draft.get_slots(reserved.run):
            draft.plan.reservations[pool] = Reservation(reserved.run.id, cluster.now_s, tuple(sorted(reserved.nodes)))
    return decision.finish_plan(draft)


class _Draft(DraftPlan):
    def _may_enter(self, run: Run, reserved: ReservedNodes) -> bool:
        return run.id == reserved.run.id


class _ReservingScheduler(PoolScheduler):
    """Empties nodes for a run that has waited for an hour, and was granted but could not be placed."""

    _starving: Run | None = None
    _unplaced: Sequence[Run] = ()

    def schedule(self) -> None:
        within_quota = {job.id for job in self._apply_quotas()}
        waiting = [run for run in self._runs.values() if not run.slots and run.id in within_quota]
        self._reserve_for_one([run for run in waiting if run.is_reserving])
        super().schedule()

    def _resize(self, shrunk: Sequence[Run], grown: Sequence[Run], targets: Mapping[str, int]) -> Misfits:
        misfits = super()._resize(shrunk, sorted(grown, key=lambda run: run is not self._starving), targets)
        self._unplaced = misfits.unplaced
        return misfits

    def _restrict_jobs(self, left_out: Set[str], reached: Mapping[str, int]) -> None:
        if self._starving is not None and self._starving not in self._unplaced:
            left_out = left_out - {self._starving.id}
        if not self._reserve_for_one(self._unplaced):
            super()._restrict_jobs(left_out, reached)

    def _classify(self, run: Run, by_user: bool = True) -> Hashable:
        return run.shape, run.counts[0], run.priority, by_user and run.user, run.excluded, run.avoided, run.parent

    def _reserve_for_one(self, runs: Sequence[Run]) -> bool:
        now_s = self._draft.cluster.now_s
        overdue = (run for run in runs if now_s - run.since_s >= HOUR_S)
        run = min(overdue, key=lambda run: (-run.priority, run.since_s), default=None)
        if run is None or (self._starving is not None and self._starving.priority >= run.priority):
            return False
        self._starving = run
        places = 1 + int(log2((now_s - run.since_s) / HOUR_S))
        self._draft.reserved[self._pool] = ReservedNodes(run, self._choose_nodes(run, places))
        return True

    def _choose_nodes(self, run: Run, places: int) -> frozenset[str]:
        """Return the nodes that are closest to fitting a run `places` times."""
        draft = self._draft
        shape = run.shape
        of_gpus = bool(shape.gpu)

        def measure_use(name: str) -> tuple[int, int]:
            empty = draft.empty.nodes[name]
            free = draft.free.nodes[name]
            return empty.count_units(of_gpus) - free.count_units(of_gpus), empty.cpu - free.cpu

        candidates = draft.empty.list_open(self._pool, draft.list_barred(run))
        missing = places * run.counts[0] * shape.hosts
        nodes: set[str] = set()
        for empty in sorted(candidates, key=lambda empty: measure_use(empty.node.name)):
            if missing > 0 and empty.count_bundles(shape):
                missing -= empty.count_bundles(shape, 0 if nodes else shape.aggregator_cpu)
                nodes.add(empty.node.name)
        return frozenset(nodes)
