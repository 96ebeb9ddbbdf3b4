"""The reclaiming of fair shares at a loss, which an operator may allow. It stops a run at most once."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Run
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan, Victim
from ripieno.orchestrator.controller.scheduling.fair_share import compute_fair_shares, discount_weights
from ripieno.orchestrator.controller.scheduling.victim_selection import sort_by_dispensability


def reclaim_shares(draft: DraftPlan, pool: str, runs: Sequence[Run]) -> None:
    """Start the waiting runs that are within their users' shares, in place of runs that are beyond theirs."""
    of_gpus = bool(runs[0].shape.gpu)
    size = sum(empty.count_units(of_gpus) for empty in draft.empty.list_open(pool))
    demand = Counter[str]()
    for run in runs:
        demand[run.user] += run.shape.count_units(run.counts[-1])
    weights = {user: draft.cluster.shares.get(user, 1.0) for user in demand}
    shares = compute_fair_shares(demand, discount_weights(weights, draft.get_usage(of_gpus), size / UNITS), size)
    held = _count_held(draft, runs)
    hopeless: set[object] = set()
    for run in runs:
        kind = run.user, run.priority, run.shape, run.counts[0], run.excluded
        if run.slots or draft.get_slots(run) or kind in hopeless:
            continue
        is_entitled = held[run.user] + run.shape.count_units(run.counts[0]) <= shares[run.user]
        excess = {user: held[user] - share for user, share in shares.items()}
        victims = _iter_beyond_shares(draft, run, runs, excess)
        if is_entitled and draft.fits_quota(run) and draft.preempt_for(run, pool, victims):
            held = _count_held(draft, runs)
        else:
            hopeless.add(kind)


def _count_held(draft: DraftPlan, runs: Sequence[Run]) -> Mapping[str, int]:
    held = Counter[str]()
    for run in runs:
        held[run.user] += run.shape.count_units(draft.count_workers(run))
    return held


def _iter_beyond_shares(draft: DraftPlan, run: Run, runs: Sequence[Run], excess: dict[str, float]) -> Iterator[Victim]:
    """Yield the runs that lose least, until their users have no more than their shares."""
    reclaimable = [other for other in runs if other.slots and other.cost.is_reclaimable and not other.keeps]
    for other in sort_by_dispensability(reclaimable):
        is_exempt = other.id in draft.in_turn or other.id in draft.pinned or other.id == run.parent
        if is_exempt or other.priority != run.priority:
            continue
        workers = draft.count_workers(other)
        for kept in (*reversed(other.counts), 0):
            if kept < workers and excess[other.user] > 0:
                excess[other.user] -= other.shape.count_units(workers) - other.shape.count_units(kept)
                workers = kept
                yield Victim(other, kept)
