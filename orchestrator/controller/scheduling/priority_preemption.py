"""Preemption for higher priorities. The policy says which runs get space, and those that lose least give it up."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from msgspec import structs

from ripieno.orchestrator.controller.scheduling.cluster_model import Run
from ripieno.orchestrator.controller.scheduling.draft_plan import DraftPlan
from ripieno.orchestrator.controller.scheduling.policy_interface import Job, Policy
from ripieno.orchestrator.controller.scheduling.pool_scheduling import Misfits, PoolScheduler
from ripieno.orchestrator.controller.scheduling.victim_selection import iter_victims, make_priority_rule


def preempt_lower_priorities(draft: DraftPlan, pool: str, runs: Sequence[Run], policy: Policy) -> None:
    """Place the runs that the policy puts before running ones of a lower priority, or before the overdue run."""
    priorities = {run.priority for run in runs}
    if len(priorities) < 2:
        return
    highest = max((run.priority for run in runs if draft.count_workers(run) < run.counts[-1]), default=-inf)
    if highest > min(priorities):
        mark = draft.mark()
        _PriorityScheduler(draft, pool, runs, policy, highest).schedule()
        for run, before in draft.list_changed(mark):
            if len(draft.get_slots(run)) > len(before):
                draft.pinned[run.id] = draft.count_workers(run)


class _PriorityScheduler(PoolScheduler):
    """Asks the policy as if the runs below the priority `highest` had no loss budget."""

    def __init__(self, draft: DraftPlan, pool: str, runs: Sequence[Run], policy: Policy, highest: float) -> None:
        self._highest = highest
        super().__init__(draft, pool, runs, policy)
        self._dismissed = set()  # this pass stops no run unless another needs its place

    def _protect(self, job: Job) -> Job:
        protected = super()._protect(job)
        return structs.replace(protected, keeps=job.keeps) if job.priority < self._highest else protected

    def _resize(self, shrunk: Sequence[Run], grown: Sequence[Run], targets: Mapping[str, int]) -> Misfits:
        draft = self._draft
        named = {run.id for run in shrunk if not targets[run.id]}
        outranked = [*shrunk, *(reserved.run for pool, reserved in draft.reserved.items() if pool == self._pool)]
        lowest = min((run.priority for run in outranked), default=inf)

        def grow(run: Run) -> bool:
            may_substitute = make_priority_rule(run, self._policy)

            def may_preempt(other: Run) -> bool:
                return may_substitute(other) or (other.id in named and other.priority < run.priority)

            target = targets[run.id]
            for needed in dict.fromkeys([target, run.counts[0]]):
                if draft.grow(run, self._pool, target, needed):
                    return True
                if draft.preempt_for(run, self._pool, iter_victims(draft, run, may_preempt), needed):
                    return True
            return False

        return self._grow_all([run for run in grown if run.priority > lowest], targets, grow)
