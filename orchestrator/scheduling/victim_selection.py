"""The runs that may lose workers so that another run fits on a node.

A policy frees an amount of a pool, which may be scattered over its nodes. These rules say who else may be asked.
"""

from __future__ import annotations

from collections.abc import Iterator, Set

from ripieno.orchestrator.scheduling.cluster_model import Run
from ripieno.orchestrator.scheduling.draft_plan import DraftPlan, Victim
from ripieno.orchestrator.scheduling.policy_interface import Policy


def iter_victims(
    draft: DraftPlan, run: Run, policy: Policy, yielding: Set[tuple[str, int]] = frozenset()
) -> Iterator[Victim]:
    """Yield the extra workers of elastic runs, and then whole runs, each by lowest priority and then latest start.

    Args:
        yielding: The user and priority of each run that the policy shrinks or preempts. Another run of that user and
            priority may take its turn, in favor of another user.
    """
    may_substitute = getattr(policy, "preempts", False)
    on_gpus = bool(run.shape.gpu)
    held = draft.plan.slots

    def may_shrink(other: Run) -> bool:
        if on_gpus != bool(other.shape.gpu):
            return on_gpus
        return other.priority <= run.priority

    def may_preempt(other: Run) -> bool:
        if other.id == run.parent:
            return False
        if on_gpus != bool(other.shape.gpu):
            return on_gpus
        if other.priority == run.priority:
            return may_substitute and other.user != run.user and (other.user, other.priority) in yielding
        return may_substitute and other.priority < run.priority

    elastic = [other for other in draft.cluster.runs if len(held.get(other.id, ())) > other.counts[0]]
    for other in sort_by_dispensability([*filter(may_shrink, elastic)]):
        if draft.count_workers(other) > other.counts[0]:
            yield Victim(other, other.counts[0])
    preemptible = [other for other in draft.holders if not other.keeps and may_preempt(other) and other.id in held]
    for other in sort_by_dispensability(preemptible):
        yield Victim(other, 0)


def sort_by_dispensability(runs: list[Run]) -> list[Run]:
    """Sort runs that are in arrival order, so that those to stop first come first."""
    latest_first = runs[::-1]
    return sorted(latest_first, key=lambda run: (run.keeps, bool(run.shape.gpu), run.priority, -run.since_s))
