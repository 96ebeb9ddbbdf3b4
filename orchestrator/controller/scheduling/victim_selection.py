"""The runs that may lose workers so that another run fits on a node.

A policy frees an amount of a pool, which may be scattered over its nodes. These rules say who else may be asked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Set

from ripieno.orchestrator.controller.scheduling.cluster_model import Run
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan, Victim
from ripieno.orchestrator.controller.scheduling.policy_interface import Policy


def make_priority_rule(
    run: Run, policy: Policy, yielding: Set[tuple[str, int]] = frozenset(), *, is_overdue: bool = False
) -> Callable[[Run], bool]:
    """Return a test of whether a policy lets `run` preempt another run that it did not name.

    Args:
        yielding: The user and priority of each run that the policy shrinks or preempts. Another run of that user and
            priority may take its turn, in favor of another user.
    """
    may_substitute = getattr(policy, "preempts", False)
    preempts_equals = is_overdue and getattr(policy, "preempts_equals", False)

    def may_preempt(other: Run) -> bool:
        if other.priority != run.priority:
            return may_substitute and other.priority < run.priority
        is_yielding = other.user != run.user and (other.user, other.priority) in yielding
        return preempts_equals or (may_substitute and is_yielding)

    return may_preempt


def iter_victims(draft: DraftPlan, run: Run, may_preempt: Callable[[Run], bool]) -> Iterator[Victim]:
    """Yield the extra workers that elastic runs lose nothing by, and then the rest by lowest priority and least loss.

    Only a run of a lower priority loses more than its budget. Within that, a run without GPUs always yields to one
    with GPUs, and never the other way round.
    """
    on_gpus = bool(run.shape.gpu)
    held = draft.plan.slots

    def count_kept(other: Run) -> int:
        if other.priority < run.priority:
            return max(draft.pinned.get(other.id, 0), other.keeps)
        return draft.count_protected(other)

    def may_shrink(other: Run) -> bool:
        if on_gpus != bool(other.shape.gpu):
            return on_gpus
        return other.priority <= run.priority and other.id != run.id

    def may_stop(other: Run) -> bool:
        if other.id == run.parent or other.id not in held:
            return False
        return (may_preempt(other) if on_gpus == bool(other.shape.gpu) else on_gpus) and not count_kept(other)

    costly: list[tuple[float, Victim]] = []
    elastic = [other for other in draft.cluster.runs if len(held.get(other.id, ())) > other.counts[0]]
    for other in sort_by_dispensability([*filter(may_shrink, elastic)]):
        kept = max(other.counts[0], count_kept(other))
        if draft.count_workers(other) <= kept:
            continue
        if other.cost.worker_loss:
            costly.append((min(other.cost.worker_loss, other.cost.loss), Victim(other, kept)))
        else:
            yield Victim(other, kept)
    costly += [
        (other.cost.loss, Victim(other, 0)) for other in sort_by_dispensability([*filter(may_stop, draft.holders)])
    ]
    costly.sort(key=lambda option: (bool(option[1].run.shape.gpu), option[1].run.priority, option[0]))
    yield from (victim for _, victim in costly)


def sort_by_dispensability(runs: list[Run]) -> list[Run]:
    """Sort runs that are in arrival order, so that those to stop first come first."""
    latest_first = runs[::-1]
    return sorted(
        latest_first, key=lambda run: (run.keeps, bool(run.shape.gpu), run.priority, run.cost.loss, -run.since_s)
    )
