"""The rounds of a Flower project: its latest weights and metrics, from the reports of its server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    CHECKPOINT,
    NO_TIMEOUT_S,
    NONE,
    Failure,
    Json,
    Model,
    Ref,
    Result,
    Row,
)
from ripieno.orchestrator.errors import RunFailed

ROUND = "round"
TOTAL_ROUNDS = "total_rounds"
FINISHED = "finished"
HAS_WEIGHTS = "has_weights"

NOTES = "notes"
"""The output with the summary's rows so far. The weights are the output CHECKPOINT, so each round is stored."""

SERVER = "server_"
CLIENTS = "clients_"
TRAIN = "train_"
"""Prefixes of the project's metrics: from its `evaluate_fn`, its clients' evaluation, and their training."""


class ProjectState(Struct):
    """The state of `ProjectRounds`."""

    reports: int = 0
    is_requested: bool = False
    is_finished: bool = False
    round: int = 0
    weights: Ref = NONE
    has_weights: bool = False
    notes: Ref = NONE
    metrics: dict[str, float] = {}  # of the latest round


class ProjectRounds(Strategy):
    """Records the server's reports. `MessageRouting` requests them. `settings` are those of `ProjectSettings`."""

    state: ProjectState

    def __init__(self, settings: Mapping[str, Json], timeout_s: float | None) -> None:
        self._settings = settings
        self._timeout_s = timeout_s or NO_TIMEOUT_S

    def _fail(self, failure: Failure) -> RunFailed:
        when = f"after round {self.state.round}" if self.state.round else "before the end of its first round"
        return RunFailed(f"the Flower project failed {when}: {failure.message}", traceback=failure.traceback)

    def _record(self, result: Result) -> Sequence[Row]:
        state = self.state
        if result.failure is not None:
            raise self._fail(result.failure)
        metrics = dict(result.metrics)
        state.reports += 1
        state.is_requested = False
        state.is_finished = bool(metrics.pop(FINISHED))
        state.has_weights = bool(metrics.pop(HAS_WEIGHTS))
        state.weights = result.outputs[CHECKPOINT]
        state.notes = result.outputs[NOTES]
        if metrics[ROUND] > state.round:
            state.metrics = {}
        state.round = int(metrics[ROUND])
        reported = {name: value for name, value in metrics.items() if name.startswith((SERVER, CLIENTS, TRAIN))}
        state.metrics |= reported
        return [Row(state.round, metrics)] if reported or not state.is_finished else []

    @property
    def model(self) -> Model | None:
        return Model(self.state.weights, {}) if self.state.has_weights else None

    @property
    def final_metrics(self) -> Mapping[str, float]:
        return self.state.metrics

    def list_live_refs(self) -> Iterable[Ref]:
        return {self.state.weights, self.state.notes} - {NONE}
