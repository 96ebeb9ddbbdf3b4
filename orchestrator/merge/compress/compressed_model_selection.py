"""The `compress` strategy: build and evaluate candidates in parallel, and select the smallest within the bound."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import isfinite, nan
from typing import Any

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    NONE,
    Counts,
    Model,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.spaces.trial_score import Mode
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.model_evaluation import EVALUATIONS, Evaluation, read_split_sizes
from ripieno.orchestrator.runtime.strategy.worker_operation_request import START, WorkRequest

SOURCE = 0  # index of the uncompressed model among the entries
TOLERANCE = 1e-9  # a loss of exactly `max_loss` must pass despite rounding


@dataclass(frozen=True, slots=True)
class CompressionSettings:
    """Settings of a `compress` run.

    Attributes:
        candidates: For each candidate, its options by method.
        shared: The other parameters of the "compress_model" operation, except `model`.
        model: The arguments of `Task.model`.
    """

    candidates: Sequence[Mapping[str, Mapping[str, Any]]]
    shared: Mapping[str, Any]
    model: Mapping[str, Any]
    metric: str
    mode: Mode
    max_loss: float


class Entry(Struct):
    """The source or a candidate.

    Attributes:
        file: What the model file would hold. NONE until it is built, and again once the entry cannot be chosen.
        weights: The weights that loading `file` gives.
        metrics: Its metrics so far, named `<split>_<name>`.
        splits: The splits on which its evaluation is complete.
        failure: Why it could not be built or validated, or "".
    """

    file: Ref = NONE
    weights: Ref = NONE
    size_bytes: int = 0
    evaluation: Evaluation | None = None
    metrics: dict[str, float] = {}
    splits: list[str] = []
    failure: str = ""

    @property
    def is_done(self) -> bool:
        return bool(self.splits or self.failure)


class State(Struct):
    """The state of `Compression`.

    Attributes:
        entries: The source, then the candidates that have been requested.
        samples: The number of samples by split, once the source is loaded.
        in_flight: Work id -> index of its entry.
        pending: Indices of the entries whose evaluation has work to request.
        num_done: The number of entries that have failed or been evaluated on validation data.
        chosen: Index of the smallest entry within the bound so far.
        adapter_bytes: For a peft model, the source's size without its frozen base. Otherwise 0.
    """

    next_id: int = 0
    round: int = 0
    entries: list[Entry] = field(default_factory=list)
    samples: dict[str, int] = {}
    in_flight: dict[int, int] = {}
    pending: list[int] = []
    num_done: int = 0
    chosen: int = SOURCE
    adapter_bytes: int = 0


class Compression(Strategy):
    """The `compress` strategy. Test data is used only for the source and the chosen model, after the choice.

    Each candidate is its own round, and evaluations come first, so that few candidates are in memory at a time.

    Invariant: the choice does not depend on arrival order; ties go to the source, then to the candidate listed first.
    """

    def __init__(self, settings: CompressionSettings) -> None:
        self.settings = settings
        self.state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state, free_slots = self.state, sum(idle.free.values())
        if not state.entries:
            return [self._add_entry("init", {"given": START}, {"source": True})] if free_slots else []
        items: list[Work] = []
        while state.pending and len(items) < free_slots:
            number = state.pending.pop(0)
            if (evaluation := state.entries[number].evaluation) is not None and not state.entries[number].failure:
                items.extend(self._make_work(number, request) for request in evaluation.take_requests())
        while state.samples and len(state.entries) <= len(self.settings.candidates) and len(items) < free_slots:
            params = {**self.settings.shared, "methods": self.settings.candidates[len(state.entries) - 1]}
            items.append(self._add_entry("compress_model", {"weights": self.source.weights}, params))
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        for completed in results:
            number = self.state.in_flight.pop(completed.work.id)
            handle = self._handle_evaluation if completed.work.kind in EVALUATIONS else self._handle_model
            rows.extend(handle(number, completed))
        return rows

    @property
    def finished(self) -> bool:
        return self._has_chosen and self.source.evaluation is None and self.chosen.evaluation is None

    @property
    def model(self) -> Model | None:
        return Model(self.chosen.file, self.settings.model) if self.state.samples else None

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return self.chosen.metrics if self._has_chosen else None

    @property
    def source(self) -> Entry:
        return self.state.entries[SOURCE]

    @property
    def chosen(self) -> Entry:
        return self.state.entries[self.state.chosen]

    def list_live_refs(self) -> Iterable[Ref]:
        refs = set() if self.state.samples else {START}
        for entry in self.state.entries:
            refs.update((entry.file, entry.weights), entry.evaluation.refs() if entry.evaluation else ())
        return refs - {NONE}

    def compute_loss(self, entry: Entry, split: str = "validation") -> float:
        """Return how much worse than the source an entry is; NaN if it has no finite metric."""
        source, value = (item.metrics.get(f"{split}_{self.settings.metric}", nan) for item in (self.source, entry))
        loss = source - value if self.settings.mode == "max" else value - source
        return loss if isfinite(loss) else nan

    def is_within_bound(self, entry: Entry) -> bool:
        return self.compute_loss(entry) <= self.settings.max_loss + TOLERANCE

    @property
    def _has_chosen(self) -> bool:
        return self.state.num_done > len(self.settings.candidates)

    def _handle_model(self, number: int, completed: WorkResult) -> Iterator[Row]:
        state, entry, result = self.state, self.state.entries[number], completed.result
        if (failure := result.failure) is not None:
            entry.failure = failure.message or str(failure.cause)
            if number == SOURCE:
                raise RunFailed(f"compress.start cannot be loaded: {entry.failure}", traceback=failure.traceback)
            self._require_candidate(entry, failure.traceback)
            yield from self._settle(number)
            return
        entry.weights = result.outputs["weights"]
        entry.file = result.outputs.get("file", entry.weights)
        if number == SOURCE:
            state.samples = read_split_sizes(completed)
            if not state.samples["validation"]:
                raise RunFailed(
                    "compress needs validation data to compare the candidates, but Task.data returned none. "
                    "Return a validation split from Task.data"
                )
        else:
            entry.size_bytes = int(result.metrics["size_bytes"])
            self.source.size_bytes = int(result.metrics["source_bytes"])
            state.adapter_bytes = int(result.metrics.get("adapter_bytes", 0))
        self._begin_evaluation(number, "validation")

    def _require_candidate(self, failed: Entry, traceback: str) -> None:
        if sum(bool(item.failure) for item in self.state.entries) == len(self.settings.candidates):
            raise RunFailed(f"every candidate failed, the last with: {failed.failure}", traceback=traceback)

    def _begin_evaluation(self, number: int, split: str) -> None:
        entry = self.state.entries[number]
        if samples := self.state.samples[split]:
            entry.evaluation = Evaluation(split, 0, entry.weights, samples, all_at_once=True)
            self.state.pending.append(number)

    def _handle_evaluation(self, number: int, completed: WorkResult) -> Iterator[Row]:
        entry = self.state.entries[number]
        assert entry.evaluation is not None
        try:
            rows = entry.evaluation.record_result(completed)
        except RunFailed as error:
            if number == SOURCE or self._has_chosen:
                raise
            rows, entry.failure = (), error.reason
            self._require_candidate(entry, error.traceback)
        if entry.failure:
            if not entry.evaluation.in_flight:  # no other part of the evaluation is still running
                entry.evaluation, entry.file, entry.weights = None, NONE, NONE
                yield from self._settle(number)
            return
        if not rows:
            self.state.pending.append(number)
            return
        entry.metrics.update(rows[0].metrics)
        entry.splits.append(entry.evaluation.split)
        entry.evaluation = None
        if not self._has_chosen:
            yield from self._settle(number)
        elif self.finished:
            yield self._make_final_row()

    def _settle(self, number: int) -> Iterator[Row]:
        """Count an entry as done, compare it as soon as the source is evaluated, and start the test after the last."""
        state = self.state
        state.num_done += 1
        if number == SOURCE and not isfinite(self.compute_loss(self.source)):
            found = ", ".join(f"{name} {value:.4g}" for name, value in self.source.metrics.items())
            raise RunFailed(
                f"compress.metric is {self.settings.metric!r}, but that metric is missing, NaN or Inf. The task "
                f"reports: {found}. Set compress.metric to one of these with a finite value"
            )
        if self.source.is_done:
            for other in range(1, len(state.entries)) if number == SOURCE else (number,):
                if state.entries[other].splits:
                    self._compare(other)
        entry, name = state.entries[number], f"validation_{self.settings.metric}"
        yield self._make_row({name: entry.metrics[name]} if name in entry.metrics else {})
        if self._has_chosen:
            for tested in sorted({SOURCE, state.chosen}):
                self._begin_evaluation(tested, "test")
            if self.finished:
                yield self._make_final_row()

    def _compare(self, number: int) -> None:
        """Choose a candidate if it is the smallest within the bound so far, and release the loser."""
        state, loser = self.state, self.state.entries[number]
        if self.is_within_bound(loser) and (loser.size_bytes, number) < (self.chosen.size_bytes, state.chosen):
            loser, state.chosen = self.chosen, number
        if loser is not self.source:
            loser.file = loser.weights = NONE

    def _make_final_row(self) -> Row:
        source = {**self.source.metrics, "size_bytes": float(self.source.size_bytes)}
        chosen = {**self.chosen.metrics, "size_bytes": float(self.chosen.size_bytes)}
        return self._make_row({**{f"source_{name}": value for name, value in source.items()}, **chosen})

    def _make_row(self, metrics: Mapping[str, float]) -> Row:
        return Row(self.state.num_done, {"progress": float(self.state.num_done), **metrics})

    def _add_entry(self, kind: str, inputs: Mapping[str, Ref], params: Mapping[str, Any]) -> Work:
        self.state.entries.append(Entry())
        self.state.round += 1
        return self._make_work(len(self.state.entries) - 1, WorkRequest(kind, inputs, params, Place(), Counts.QUORUM))

    def _make_work(self, number: int, request: WorkRequest) -> Work:
        state = self.state
        work = request.to_work(state.next_id, state.round, self.settings.model)
        state.in_flight[work.id] = number
        state.next_id += 1
        return work
