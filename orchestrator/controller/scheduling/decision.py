"""The scheduling decision, which the controller, its simulator and the benchmarks all call."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import cache

from msgspec import structs

from ripieno.orchestrator.controller.scheduling.cluster_model import Cluster, Plan, Run, Shape
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan, order_like, subtract_slots
from ripieno.orchestrator.controller.scheduling.policy_interface import Policy
from ripieno.orchestrator.controller.scheduling.pool_scheduling import PoolScheduler
from ripieno.orchestrator.controller.scheduling.priority_preemption import preempt_lower_priorities
from ripieno.orchestrator.controller.scheduling.reservations import end_reservations, reserve_nodes, start_reserved_run
from ripieno.orchestrator.controller.scheduling.share_reclaiming import reclaim_shares
from ripieno.orchestrator.controller.scheduling.victim_selection import (
    iter_victims,
    make_priority_rule,
    sort_by_dispensability,
)


def decide(cluster: Cluster, policy: Policy) -> Plan:
    """Decide which runs are on which nodes from now on. The same arguments always give the same plan.

    No node is overbooked, and no run starts or grows beyond its user's quota. A run starts only if its fewest workers
    fit. A run loses a slot to make space only if another run takes that space. Whatever the policy says, a run exceeds
    its loss budget only for a higher priority or to reclaim a share, and an overdue run gets nodes reserved.

    Args:
        cluster: The nodes, the runs and the limits.
        policy: Decides how much of its node pool each run gets.
    """
    draft = DraftPlan(cluster)
    repair_runs(draft, policy)
    by_pool = {pool: select_runs(draft, pool, runs) for pool, runs in choose_pools(draft).items()}
    reserve_nodes(draft, by_pool, policy)
    for pool, runs in by_pool.items():
        preempt_lower_priorities(draft, pool, _drop_preempted(draft, runs), policy)
        start_reserved_run(draft, pool, policy)
        if runs := _drop_preempted(draft, runs):
            PoolScheduler(draft, pool, runs, policy).schedule()
            if cluster.reclaims_shares:
                reclaim_shares(draft, pool, runs)
        restore_displaced_runs(draft)
    end_reservations(draft)
    return finish_plan(draft)


def repair_runs(draft: DraftPlan, policy: Policy) -> None:
    """Deal with the runs whose nodes have shrunk, failed or are unwanted."""
    _relieve_overbooked_nodes(draft)
    affected = [run for run in draft.cluster.runs if run.has_lost_slots or run.unwanted]
    for run in reversed(sort_by_dispensability(affected)):
        if run.slots and not draft.get_slots(run):  # preempted for a run before it
            continue
        if run.has_lost_slots:
            _replace_lost_slots(draft, run, policy)
        else:
            _exchange_unwanted_slots(draft, run)


def finish_plan(draft: DraftPlan) -> Plan:
    """Gather scattered runs, order each run's slots, and name the run that takes each victim's place."""
    _gather_scattered_runs(draft)
    plan = draft.plan
    changed = draft.list_changed(0)
    gainers = defaultdict[str, list[Run]](list)  # by node
    for run, before in changed:
        if before and (slots := draft.get_slots(run)):
            plan.slots[run.id] = order_like(before, slots)
        if len(draft.get_slots(run)) > len(before):
            plan.obstacles.pop(run.id, None)
            for node in {slot.node for slot in subtract_slots(draft.get_slots(run), before)}:
                gainers[node].append(run)
    for run, before in changed:
        if len(draft.get_slots(run)) < len(before) and run.id not in plan.stranded:
            nodes = dict.fromkeys(slot.node for slot in subtract_slots(before, draft.get_slots(run)))
            if takers := [taker for node in nodes for taker in gainers[node]]:
                plan.takers[run.id] = max(takers, key=lambda taker: taker.priority)
    return plan


def _drop_preempted(draft: DraftPlan, runs: Sequence[Run]) -> list[Run]:
    held = draft.plan.slots
    return [run for run in runs if run.id in held or not (run.slots or run.has_lost_slots)]


def _relieve_overbooked_nodes(draft: DraftPlan) -> None:
    """Shrink runs, and then stop runs, on the nodes that have become too small for them."""
    nodes = draft.free.nodes
    overbooked = {name for name, free in nodes.items() if free.cpu < 0 or free.gpu < 0 or free.memory < 0}
    if not overbooked:
        return
    runs = [run for run in draft.holders if any(slot.node in overbooked for slot in run.slots)]
    runs = sort_by_dispensability(runs)[::-1]
    for run in runs:
        draft.shrink(run, 0)
    for run in runs:
        draft.restore(run, run.slots, min(run.counts[0], run.shape.count_workers(run.slots)))
    for run in runs:
        if draft.get_slots(run):
            draft.restore(run, run.slots, run.shape.count_workers(run.slots))
        else:
            draft.plan.stranded.append(run.id)


def _replace_lost_slots(draft: DraftPlan, run: Run, policy: Policy) -> None:
    """Bring a started run back to its smallest count, or let it go on with fewer workers, or stop it."""
    pool = run.pools[0]
    workers = _limit_to_quota(draft, run, run.counts[0])
    victims = iter_victims(draft, run, make_priority_rule(run, policy))
    is_repaired = workers == run.counts[0] and (
        draft.grow(run, pool, workers, workers) or draft.preempt_for(run, pool, victims)
    )
    if is_repaired or draft.grow(run, pool, workers, run.fewest or run.counts[0]):
        draft.round_down(run)
    else:
        draft.shrink(run, 0)
        draft.plan.stranded.append(run.id)


def _exchange_unwanted_slots(draft: DraftPlan, run: Run) -> None:
    mark = draft.mark()
    workers = draft.count_workers(run)
    draft.replace(run, subtract_slots(draft.get_slots(run), run.unwanted))
    elsewhere = structs.replace(run, excluded=run.excluded | {slot.node for slot in run.unwanted})
    if not draft.grow(elsewhere, run.pools[0], workers, workers):
        draft.undo(mark)


def restore_displaced_runs(draft: DraftPlan) -> None:
    """Give the runs that were shrunk or preempted to make space those slots back that no other run has taken."""
    nodes = draft.free.nodes
    displaced = [
        run
        for run, _ in draft.list_changed(0)
        if len(draft.get_slots(run)) < len(run.slots)
        and run.id not in draft.dismissed
        and run.id not in draft.plan.stranded
        and any(nodes[slot.node].count_bundles(run.shape) for slot in run.slots)
    ]
    for run in reversed(sort_by_dispensability(displaced)):
        workers = _limit_to_quota(draft, run, run.shape.count_workers(run.slots))
        if workers >= run.counts[0]:
            draft.restore(run, run.slots, max(count for count in run.counts if count <= workers))


def _gather_scattered_runs(draft: DraftPlan) -> None:
    """Move runs to fewer nodes, as far as resources are left. A run that shrinks must first give its slots up."""
    for run in draft.holders:
        if run.shape.gathers and not draft.count_protected(run) and len(draft.get_slots(run)) >= len(run.slots):
            draft.gather(run, run.pools[0])


def _limit_to_quota(draft: DraftPlan, run: Run, workers: int) -> int:
    """Return the most workers up to `workers` to which a run may grow."""
    if (left := draft.count_quotas_left(bool(run.shape.gpu)).get(run.user)) is not None:
        allowed = max(0, left) + run.shape.count_units(draft.count_workers(run))
        while run.shape.count_units(workers) > allowed:
            workers -= 1
    return workers


def choose_pools(draft: DraftPlan) -> Mapping[str, Sequence[Run]]:
    """Return each pool's runs in arrival order. GPU pools come first, because their runs take CPUs first."""
    runs = draft.cluster.runs
    options = {run.pools for run in runs}
    if len(options) == 1 and len(runs[0].pools) == 1:
        return {runs[0].pools[0]: runs}
    if flexible := [run for run in runs if len(run.pools) > 1 and not (run.slots or run.has_lost_slots)]:
        _assign_flexible_runs(draft, flexible)
    chosen = draft.plan.pools
    by_pool = defaultdict[str, list[Run]](list)
    for run in runs:
        by_pool[chosen[run.id] if run.id in chosen else run.pools[0]].append(run)
    return dict(sorted(by_pool.items(), key=lambda item: (not item[1][0].shape.gpu, item[0])))


def _assign_flexible_runs(draft: DraftPlan, runs: Sequence[Run]) -> None:
    """Choose a pool for each waiting run that can use several. Runs with fewer options choose first.

    A run stays in the pool of its reservation. Otherwise it prefers a pool in which it fits now, then one in which it
    could fit, then one that may grow enough, and then the one with the largest fraction left.
    """
    sizes = Counter[str]()
    left = Counter[str]()
    for free in draft.free.nodes.values():
        if not free.node.is_cordoned:
            sizes.update({free.node.cpu_pool: free.node.cpu, free.node.gpu_pool: free.node.gpu})
            left.update({free.node.cpu_pool: free.cpu, free.node.gpu_pool: free.count_units(of_gpus=True)})
    for run in draft.cluster.runs:
        if len(run.pools) == 1 and not run.slots:
            left[run.pools[0]] -= run.shape.count_units(run.counts[0])
    fitting: dict[tuple[Shape, str, frozenset[str]], int] = {}

    def rate_pool(run: Run, pool: str) -> tuple[bool, bool, bool, bool, float]:
        key = run.shape, pool, draft.list_barred(run)
        if key not in fitting:
            fitting[key] = draft.free.count_workers(*key)
        units = run.shape.count_units(run.counts[0])
        could_fit = draft.count_possible(*key) >= run.counts[0]
        reservation = draft.cluster.reservations.get(pool)
        return (
            could_fit and reservation is not None and reservation.run == run.id,
            fitting[key] >= run.counts[0],
            could_fit,
            max(sizes[pool], draft.cluster.max_sizes.get(pool, 0)) >= units,
            (left[pool] - units) / max(1, sizes[pool]),
        )

    for run in sorted(runs, key=lambda run: len(run.pools)):
        ratings = {pool: rate_pool(run, pool) for pool in run.pools}
        pool = max(ratings, key=ratings.__getitem__)
        draft.plan.pools[run.id] = pool
        left[pool] -= run.shape.count_units(run.counts[0])


def select_runs(draft: DraftPlan, pool: str, runs: Sequence[Run]) -> list[Run]:
    """Return the runs that the policy decides about. One with fewer workers than it asked for is rigid at that size."""
    held = draft.plan.slots
    could_start = cache(draft.could_start)
    selected = []
    for run in runs:
        if run.has_lost_slots:
            if workers := draft.count_workers(run):
                selected.append(run if workers >= run.counts[0] else _fix_workers(run, workers))
        elif run.slots:
            if run.id in held:
                selected.append(run)
        elif could_start(run.shape, pool, run.counts[0], run.excluded):
            selected.append(run)
        elif 0 < run.fewest <= (possible := draft.count_possible(run.shape, pool, run.excluded)):
            selected.append(_fix_workers(run, possible))
        else:
            draft.plan.obstacles[run.id] = "too_large"
    return selected


def _fix_workers(run: Run, workers: int) -> Run:
    return structs.replace(run, counts=(workers,), speeds=run.speeds[:1])
