"""Conversion of entries to MLflow metric points. Pure: timestamps come from the journal, so resending is idempotent."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from ripieno.orchestrator.summary.outcome import MAX_WORKERS_SHOWN
from ripieno.orchestrator.summary.result_classifier import compute_quantiles
from ripieno.orchestrator.tracking.log_entries import Entry, Span, WorkerSpan
from ripieno.orchestrator.tracking.name_sanitizing import sanitize_name

ALL = "all"


class Point(NamedTuple):
    """One value of one metric. MLflow keeps NaN, but stores an infinity as the largest float."""

    key: str
    value: float
    timestamp_ms: int
    step: int


def make_points(entry: Entry, started_ms: int) -> Iterator[Point]:
    """Yield the metrics of an entry's rows, closed rounds and span. `started_ms` is the run's start in Unix time."""
    timestamp_ms = started_ms + round(entry.now_s * 1000)
    for row in entry.rows:
        for name, value in row.metrics.items():
            yield Point(sanitize_name(name), float(value), timestamp_ms, row.step)
    for name, value, step in _iter_round_metrics(entry):
        yield Point(name, value, timestamp_ms, step)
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
