"""The work item that compares the most likely configuration with chance, on the weights that it was ranked with."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Counts, Json, Late, Ref, Work, WorkResult
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan

CHANCE_LEVEL = "chance_level"


class ChanceCheck(Struct):
    """One "chance_level" operation. Its failure does not fail the search.

    Attributes:
        metrics: None until the result arrives, and empty if the operation failed or does not apply.
    """

    inputs: dict[str, Ref]
    params: dict[str, Json]
    requested: bool = False
    metrics: dict[str, float] | None = None
    failure: str = ""

    @classmethod
    def create(cls, inputs: Mapping[str, Ref], params: Mapping[str, Json], plan: TrialPlan, count: int) -> ChanceCheck:
        """Describe a check on groups of `count` validation samples."""
        return cls(dict(inputs), {**params, "metric": plan.metric, "mode": plan.mode, "count": count})

    def ask(self, work_id: int, round_: int) -> list[Work]:
        if self.requested:
            return []
        self.requested = True
        return [Work(work_id, round_, CHANCE_LEVEL, self.inputs, self.params, counts=Counts.ASIDE, late=Late.KEEP)]

    def tell(self, completed: WorkResult) -> None:
        failure = completed.result.failure
        self.inputs = {}
        self.metrics = {} if failure else dict(completed.result.metrics)
        self.failure = failure.message if failure else ""
