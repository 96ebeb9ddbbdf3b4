"""Work requests, which are work items without an id and a round, and the references to a run's initial state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import AGGREGATOR, GIVEN, Counts, Json, Late, Place, Ref, Work

START = Ref(f"{GIVEN}start")
"""Pretrained weights, as a state dict."""

FINAL_CHECKPOINT = {name: Ref(GIVEN + name) for name in ("weights", "optimizer", "progress")}
"""The final checkpoint of the run that this one continues."""


class WorkRequest(NamedTuple):
    """A `Work` without id and round."""

    kind: str
    inputs: Mapping[str, Ref]
    params: Mapping[str, Json]
    place: Place
    counts: Counts
    late: Late = Late.DROP

    def place_on_aggregator(self) -> WorkRequest:
        return self._replace(place=Place(role=AGGREGATOR))

    def to_work(self, id_: int, round_: int, model: Mapping[str, Json], *, irreplaceable: bool = False) -> Work:
        """Return the work item. `model` has the arguments of `Task.model`, which every operation receives."""
        params = {"model": model, **self.params}
        return Work(
            id_, round_, self.kind, self.inputs, params, self.place, self.counts, self.late, irreplaceable=irreplaceable
        )
