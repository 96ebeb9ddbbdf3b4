"""Selection of the data to log from each event batch, and its conversion to MLflow metric points.

Selection runs in the engine and takes a few µs per batch. Timestamps come from the journal, so resending is idempotent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import (
    MOVED_METRIC,
    Actions,
    ClosedRound,
    Counts,
    EventBatch,
    Result,
    Row,
)
from ripieno.orchestrator.records.summary.late_worker_results import ResultClassifier, Verdict, compute_quantiles
from ripieno.orchestrator.records.summary.run_outcome_types import MAX_WORKERS_SHOWN
from ripieno.orchestrator.tracking.name_sanitizing import MetricNames, sanitize_name

SPAN_S = 5.0
FIRST_ROUNDS, RECORD_EVERY_S = 500, 0.5

ALL = "all"


class WorkerSpan(NamedTuple):
    """One worker's round-trip times of successful results in a span, and its number of late results."""

    worker: str
    round_trips_s: Sequence[float]
    late: int


class Span(NamedTuple):
    """Statistics over about `SPAN_S` seconds, ending when round `step` closed. `failures` counts attempts by cause."""

    step: int
    workers: Sequence[WorkerSpan]
    failures: Mapping[str, int]


class Entry(NamedTuple):
    """The data to log for one event batch.

    Attributes:
        closed: The rounds to log.
        results: The quorum results received since the previous logged round; 0 if no round is logged or none was seen
            before.
        useful: The number of those results that were used.
        span: The span that ended here, if any.
    """

    now_s: float
    rows: Sequence[Row]
    closed: Sequence[ClosedRound]
    results: int
    useful: int
    span: Span | None = None


class _Spans:
    """Divides the run into spans, at the first round that closes in each `SPAN_S` seconds of run time.

    A span is skipped if it has a result for work that was dispatched before observation began.
    """

    def __init__(self) -> None:
        self._classifier = ResultClassifier()
        self._number: int | None = None
        self._complete = False  # this span was observed from its start
        self._begin()

    def observe(self, batch: EventBatch, actions: Actions) -> Span | None:
        for answer in self._classifier.answers(batch, actions):
            if answer.cause is not None:
                self._failures[answer.cause] = self._failures.get(answer.cause, 0) + 1
            elif answer.counts is Counts.QUORUM:
                self._round_trips_s.setdefault(answer.worker, []).extend([answer.round_trip_s] * answer.results)
                if answer.verdict is Verdict.LATE:
                    self._late[answer.worker] = self._late.get(answer.worker, 0) + answer.results
        if not actions.closed:
            return None
        number = int(batch.now_s // SPAN_S)
        if self._number is None:
            self._number, self._complete = number, self._classifier.saw_first_work
        if number == self._number:
            return None
        span = (
            self._cut(actions.closed[-1].round)
            if self._complete and self._classifier.unknown == self._unknown
            else None
        )
        self._number, self._complete = number, True
        self._begin()
        return span

    def _begin(self) -> None:
        self._round_trips_s: dict[str, list[float]] = {}
        self._late: dict[str, int] = {}
        self._failures: dict[str, int] = {}
        self._unknown = self._classifier.unknown

    def _cut(self, step: int) -> Span:
        workers = [
            WorkerSpan(worker, self._round_trips_s[worker], self._late.get(worker, 0))
            for worker in sorted(self._round_trips_s)
        ]
        return Span(step, workers, self._failures)


class EntrySampler:
    """Converts event batches to entries. Most batches produce none.

    After the first `FIRST_ROUNDS` rounds, only one round per `RECORD_EVERY_S` is logged, because MLflow accepts only a
    few thousand values per second. The frequent rows of an open-ended round are thinned in the same way, and such a
    round is logged only with the row that starts an interval.

    Pure: from the second logged round on, the entries do not depend on where observation began. Partly observed spans
    are skipped.
    """

    def __init__(self) -> None:
        self._round_closed = False
        self._slot: int | None = None  # the RECORD_EVERY_S interval in which the latest round closed
        self._results = self._useful = 0
        self._spans = _Spans()

    def sample_entry(self, batch: EventBatch, actions: Actions) -> Entry | None:
        for event in batch.events:
            if type(event) is Result:
                self._results += 1
        for completed in actions.completed:
            if completed.work.counts is not Counts.QUORUM:
                self._results -= 1  # delivered on arrival, so it was counted in this batch
            elif completed.result.failure is None:
                self._useful += 1
        for times in actions.leased:
            self._results += times.gradients
            self._useful += times.gradients * (not times.is_late)
        span = self._spans.observe(batch, actions)
        if not actions.closed:
            return Entry(batch.now_s, actions.rows, (), 0, 0) if actions.rows else None
        closed, rows = self._select_logged(batch.now_s, actions)
        results = useful = 0
        if closed:
            if self._round_closed:
                results, useful = self._results, self._useful
            self._round_closed, self._results, self._useful = True, 0, 0
        return Entry(batch.now_s, rows, closed, results, useful, span) if closed or rows or span else None

    def _select_logged(self, now_s: float, actions: Actions) -> tuple[Sequence[ClosedRound], Sequence[Row]]:
        if actions.leased:
            return self._select_leased(actions)
        slot, before = int(now_s // RECORD_EVERY_S), self._slot
        self._slot = slot
        if before is not None and slot > before:
            return actions.closed, actions.rows
        endless = any(row.frequent for row in actions.rows)
        closed = [] if endless else [round_ for round_ in actions.closed if round_.round <= FIRST_ROUNDS]
        left_out = (
            set() if endless else {round_.round for round_ in actions.closed} - {round_.round for round_ in closed}
        )
        rows = (row for row in actions.rows if row.step not in left_out)
        return closed, [row for row in rows if row.step <= FIRST_ROUNDS or not row.frequent]

    def _select_leased(self, actions: Actions) -> tuple[Sequence[ClosedRound], Sequence[Row]]:
        """Keep the first rounds, and the lease's last round in each interval."""
        last = {int(round_.closed_s // RECORD_EVERY_S): round_.round for round_ in actions.closed}
        left_out = {round_.round for round_ in actions.closed if round_.round > FIRST_ROUNDS} - set(last.values())
        closed = [round_ for round_ in actions.closed if round_.round not in left_out]
        return closed, [row for row in actions.rows if row.step not in left_out]


class Point(NamedTuple):
    """One value of one metric."""

    key: str
    value: float
    timestamp_ms: int
    step: int


def make_points(entry: Entry, started_ms: int) -> Iterator[Point]:
    """Yield the metrics of an entry's rows, closed rounds and span. `started_ms` is the run's start in Unix time."""
    timestamp_ms = started_ms + round(entry.now_s * 1000)
    by_step = {closed.round: started_ms + round(closed.closed_s * 1000) for closed in entry.closed}  # differ in a lease
    names = MetricNames(name for row in entry.rows for name in row.metrics)
    for row in entry.rows:
        for name, value in row.metrics.items():
            if MOVED_METRIC + name in row.metrics:
                continue
            yield Point(names.assign(name), float(value), by_step.get(row.step, timestamp_ms), row.step)
    for name, value, step in _iter_round_metrics(entry):
        yield Point(name, value, by_step[step], step)
    if entry.span is not None:
        for name, value in _iter_span_metrics(entry.span):
            yield Point(sanitize_name(name), value, timestamp_ms, entry.span.step)


def _iter_round_metrics(entry: Entry) -> Iterator[tuple[str, float, int]]:
    """Yield (name, value, step) for the closed rounds.

    wasted_share is the fraction of received results that were late or failed.
    """
    samples = {row.step: row.metrics["samples"] for row in entry.rows if "samples" in row.metrics}
    for closed in entry.closed:
        round_s = closed.closed_s - closed.opened_s
        yield "round_s", round_s, closed.round
        yield "eligible", float(closed.eligible), closed.round
        yield "present", float(closed.present), closed.round
        yield "arrived", float(closed.arrived), closed.round
        if closed.round in samples and round_s > 0:
            yield "samples_per_s", samples[closed.round] / round_s, closed.round
    if entry.results:
        yield "wasted_share", max(0.0, 1 - entry.useful / entry.results), entry.closed[-1].round


def _iter_span_metrics(span: Span) -> Iterator[tuple[str, float]]:
    """Yield a span's metrics for all workers together, and for each worker if there are few."""
    all_trips_s = [trip_s for worker in span.workers for trip_s in worker.round_trips_s]
    all_workers = WorkerSpan(ALL, all_trips_s, sum(worker.late for worker in span.workers))
    shown = span.workers if len(span.workers) <= MAX_WORKERS_SHOWN else ()
    for worker in (all_workers, *shown) if all_trips_s else ():
        for name, value in zip(("p50_s", "p90_s", "p99_s"), compute_quantiles(worker.round_trips_s), strict=True):
            yield f"round_trip_{name}/{worker.worker}", value
        yield f"late_share/{worker.worker}", worker.late / len(worker.round_trips_s)
    for cause, count in span.failures.items():
        yield f"failures/{cause.replace(' ', '_')}", float(count)
