"""Batch inference: consecutive parts of a dataset go to whichever workers are free."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import isclose

from msgspec import Struct

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    NONE,
    Counts,
    Failure,
    Json,
    Late,
    Model,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.core.retry_policy import FINGERPRINT_TOLERANCE
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.model_evaluation import ATTEMPTS
from ripieno.orchestrator.runtime.strategy.worker_operation_request import START, WorkRequest

PROGRESS = "predicted"
"""The metric with the percentage of samples that are done."""


class State(Struct):
    """The state of `Prediction`. Parts are identified by their first sample."""

    next_id: int = 0
    weights: Ref = NONE
    samples: int = 0
    fingerprint: float | None = None  # fingerprint of the data at the start of the run
    requested: int = 0  # samples requested so far
    done: int = 0  # samples
    to_retry: list[int] = []
    failures: dict[int, int] = {}
    parts: dict[int, Ref] = {}


class Prediction(Strategy):
    """The `predict` strategy. All parts belong to one round, so use the `first` quorum.

    Each part is stored permanently before its result is journaled. It is not `list_live_refs`, so it leaves memory at
    once.

    Args:
        source: The parameters that select the data and the columns; see the "predict_rows" operation.

    Invariant: every sample is in exactly one of `parts`, and all parts come from the same data.
    """

    def __init__(self, source: Mapping[str, Json], model: Mapping[str, Json], part_size: int) -> None:
        self._source, self._model, self._part_size = source, model, part_size
        self.state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        if not state.next_id:
            request = WorkRequest("load_predictor", {"given": START}, self._source, Place(), Counts.REQUIRED)
            state.next_id = 1
            return [request.to_work(0, 0, self._model)]
        items: list[Work] = []
        free = sum(idle.free.values())
        while len(items) < free and (state.to_retry or state.requested < state.samples):
            if state.to_retry:
                start = state.to_retry.pop()
            else:
                start, state.requested = state.requested, state.requested + self._part_size
            params = {**self._source, "start": start, "count": self._count_samples(start)}
            request = WorkRequest("predict_rows", {"weights": state.weights}, params, Place(), Counts.QUORUM, Late.KEEP)
            items.append(request.to_work(state.next_id, 1, self._model, irreplaceable=True))
            state.next_id += 1
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state, rows = self.state, []
        for work, result, _ in results:
            if work.kind == "load_predictor":
                state.weights, state.samples = result.outputs["weights"], int(result.metrics["samples"])
                state.fingerprint = result.metrics.get("fingerprint")
                continue
            start = int(str(work.params["start"]))
            if result.failure is not None:
                self._retry(start, result.failure)
                continue
            self._require_same_data(result.worker, result.metrics)
            state.parts[start] = result.outputs["rows"]
            state.done += self._count_samples(start)
            rows.append(Row(state.done, {PROGRESS: 100 * state.done / state.samples}, frequent=not self.finished))
        return rows

    @property
    def finished(self) -> bool:
        return bool(self.state.weights) and self.state.done == self.state.samples

    @property
    def model(self) -> Model | None:
        """The model that made the predictions, so that a chain can continue from it."""
        return Model(self.state.weights, self._model) if self.state.weights else None

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return {} if self.finished else None

    def list_live_refs(self) -> Iterable[Ref]:
        return (self.state.weights or START,)

    @property
    def parts(self) -> Sequence[Ref]:
        """The finished parts, in order of their samples."""
        return [ref for _, ref in sorted(self.state.parts.items())]

    def _count_samples(self, start: int) -> int:
        return min(self._part_size, self.state.samples - start)

    def _retry(self, start: int, failure: Failure) -> None:
        """Request a part again that the core gave up on. Raise RunFailed after ATTEMPTS failures."""
        state = self.state
        state.to_retry.append(start)
        state.failures[start] = state.failures.get(start, 0) + 1
        if state.failures[start] >= ATTEMPTS:
            reason = f"prediction failed {ATTEMPTS} times on the chunk that starts at sample {start:,}"
            raise RunFailed(f"{reason}: {failure.cause}: {failure.message}", traceback=failure.traceback)

    def _require_same_data(self, worker: str, metrics: Mapping[str, float]) -> None:
        before, now = self.state.fingerprint, metrics.get("fingerprint")
        differs = before is not None and now is not None and not isclose(before, now, rel_tol=FINGERPRINT_TOLERANCE)
        if differs or metrics["samples"] != self.state.samples:
            raise RunFailed(
                f"{worker} loaded different data ({metrics['samples']:,.0f} samples) than the run started with "
                f"({self.state.samples:,} samples). Restore the original data on every host and resume, or start a new "
                "run"
            )
