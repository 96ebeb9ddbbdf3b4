"""Reservations, by which every run that fits starts at last, whatever the policy prefers.

Each node pool empties nodes for one overdue run at a time. Users take turns, so that a long backlog delays no other
user's reservation, and is otherwise left to the policy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from ripieno.orchestrator.controller.scheduling.cluster_model import Reservation, Run, Turn, has_aggregator
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan, ReservedNodes
from ripieno.orchestrator.controller.scheduling.free_resources import FreeNode, FreeResources
from ripieno.orchestrator.controller.scheduling.policy_interface import Policy
from ripieno.orchestrator.controller.scheduling.victim_selection import iter_victims, make_priority_rule

WIDEN_S = 86_400.0
"""Interval at which a reservation gets one more node, because the first choice may hold a run that never ends."""


def reserve_nodes(draft: DraftPlan, by_pool: Mapping[str, Sequence[Run]], policy: Policy) -> None:
    """Keep new work off the nodes that each pool's next overdue run needs, and out of its user's quota."""
    cluster = draft.cluster
    overdue = {pool: _list_overdue(draft, pool, runs) for pool, runs in by_pool.items()}
    _claim_quotas(draft, [run for runs in overdue.values() for run in runs])
    for pool, runs in overdue.items():
        if (run := next(filter(draft.fits_quota, runs), None)) is None:
            continue
        before = cluster.reservations.get(pool)
        if before is None or before.run != run.id:
            before = Reservation(run.id, cluster.now_s)
        since_s = min(before.since_s, cluster.now_s)
        blocking = _list_blocking_runs(draft, run, policy)
        nodes = _choose_nodes(draft, run, pool, blocking, before.nodes, int((cluster.now_s - since_s) / WIDEN_S))
        # Guests come only beside a run that was there before, so that they cannot follow each other for ever.
        takes_guests = getattr(policy, "preempts_equals", False) and any(
            slot.node in nodes for other, _ in blocking if other.since_s < since_s for slot in other.slots
        )
        draft.reserved[pool] = ReservedNodes(run, frozenset(nodes), since_s, takes_guests)
        draft.plan.reservations[pool] = Reservation(run.id, since_s, tuple(nodes))


def start_reserved_run(draft: DraftPlan, pool: str, policy: Policy) -> None:
    """Start the pool's overdue run if it fits, on any nodes, once the runs that can afford it have made space."""
    if pool not in draft.reserved:
        return
    run = draft.reserved[pool].run
    if not draft.get_slots(run) and draft.fits_quota(run):
        victims = iter_victims(draft, run, make_priority_rule(run, policy, is_overdue=True))
        if not draft.grow(run, pool, run.counts[0], run.counts[0]):
            draft.preempt_for(run, pool, victims)
    if draft.get_slots(run):
        draft.pinned.setdefault(run.id, run.counts[0])


def end_reservations(draft: DraftPlan) -> None:
    """Replace each reservation whose run starts by a turn of its user."""
    for pool, reserved in draft.reserved.items():
        if draft.get_slots(run := reserved.run):
            del draft.plan.reservations[pool]
            others = [turn for turn in draft.plan.turns if (turn.pool, turn.user) != (pool, run.user)]
            draft.plan.turns = [*others, Turn(pool, run.user, run.id, draft.cluster.now_s)]


def _list_overdue(draft: DraftPlan, pool: str, runs: Sequence[Run]) -> list[Run]:
    """Return each user's first overdue run, by priority and then by the wait since that user's last turn."""
    cluster = draft.cluster
    due_s = cluster.now_s - cluster.overdue_s
    turns_s = {turn.user: turn.since_s for turn in draft.plan.turns if turn.pool == pool}
    current = cluster.reservations[pool].run if pool in cluster.reservations else None

    def rank(run: Run) -> tuple[int, bool, bool, float, float]:
        queued_s = max(run.since_s, turns_s.get(run.user, -inf))
        return -run.priority, run.id not in draft.in_turn, run.id != current, queued_s, run.since_s

    waiting = [run for run in runs if not (run.slots or run.has_lost_slots) and run.since_s <= due_s]
    # A run in its turn still waits if the plan that started it was not carried out, as after a failover.
    due = [run for run in waiting if turns_s.get(run.user, -inf) <= due_s or run.id in draft.in_turn]
    first: dict[str, Run] = {}
    for run in sorted(due, key=rank):
        if run.user not in first and run.shape.count_units(run.counts[0]) <= draft.get_quota(run):
            first[run.user] = run
    steady = [run for run in runs if run.slots and run.cost.is_steady] if first else []
    return [
        run
        for run in first.values()
        if not _follows_own_runs(run, steady, turns_s.get(run.user, -inf), cluster.overdue_s)
    ]


def _follows_own_runs(run: Run, steady: Sequence[Run], turn_s: float, overdue_s: float) -> bool:
    """Return whether a run would only take turns with an earlier one of its user, which would delay both."""
    return any(
        (other.user, other.priority, other.shape, other.counts[0]) == (run.user, run.priority, run.shape, run.counts[0])
        and other.arrived_s <= run.arrived_s
        and other.since_s < max(run.since_s, turn_s) + overdue_s
        for other in steady
    )


def _claim_quotas(draft: DraftPlan, overdue: Sequence[Run]) -> None:
    """Let one overdue run claim each quota, or its user's smaller runs could pass it for ever."""
    if limited := [run for run in overdue if draft.get_quota(run) < inf]:
        # A script may hold its part of the quota until its own run has ended.
        taken = {(run.user, bool(run.shape.gpu)) for run in draft.cluster.runs if run.parent and not run.slots}
        for run in sorted(limited, key=lambda run: (-run.priority, run.since_s)):
            if (quota := (run.user, bool(run.shape.gpu))) not in taken:
                taken.add(quota)
                draft.claims.add(run.id)


def _list_blocking_runs(draft: DraftPlan, run: Run, policy: Policy) -> list[tuple[Run, int]]:
    """Return the runs that an overdue run must wait for, each with the workers that it keeps."""
    victims = iter_victims(draft, run, make_priority_rule(run, policy, is_overdue=True))
    kept = {other.id: draft.count_workers(other) for other in draft.holders}
    for other, workers in victims:
        kept[other.id] = min(workers, kept.get(other.id, 0))
    return [(other, kept[other.id]) for other in draft.holders if kept[other.id]]


def _choose_nodes(
    draft: DraftPlan, run: Run, pool: str, blocking: Sequence[tuple[Run, int]], before: Sequence[str], extra: int
) -> list[str]:
    """Return nodes that hold a run when they are empty, and `extra` more. The earlier ones stay."""
    shape = run.shape
    waits = dict.fromkeys(draft.free.nodes, 0.0)  # a run is expected to last as long again as it has
    available = FreeResources(draft.cluster.nodes)
    for other, workers in blocking:
        slots = draft.get_slots(other)
        slots = slots[: has_aggregator(slots) + workers * other.shape.hosts]
        available.take(other.shape, slots)
        for node in {slot.node for slot in slots}:
            waits[node] += draft.cluster.now_s - other.since_s

    def rank(empty: FreeNode) -> tuple[int, bool, int, float]:
        name = empty.node.name
        position = before.index(name) if name in before else len(before)
        return position, empty.node.gpu > 0, -available.nodes[name].count_bundles(shape), waits[name]

    unusable = draft.list_unusable(run)
    candidates = sorted(
        (empty for empty in draft.empty.list_open(pool, unusable) if empty.count_bundles(shape)), key=rank
    )
    missing = run.counts[0] * shape.hosts
    nodes: list[str] = []
    for empty in candidates:
        if missing <= 0 and (extra := extra - 1) < 0:
            break
        missing -= empty.count_bundles(shape, 0 if nodes else shape.aggregator_cpu)
        nodes.append(empty.node.name)
    if missing > 0 and candidates:  # the aggregator needs a node of its own
        others = draft.empty.list_open(candidates[0].node.cpu_pool, unusable.union(nodes))
        nodes += [empty.node.name for empty in sorted(others, key=rank) if empty.cpu >= shape.aggregator_cpu][:1]
    return nodes
