"""Conversion of entries to MLflow metric points."""

import math

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.tracking.metrics_from_events import Entry, Point, Span, WorkerSpan, make_points
from tests.support.tracked_runs import STARTED_MS, closed_round

rows = st.builds(Row, st.integers(0, 2**40), st.dictionaries(st.text(max_size=20), st.floats(), max_size=5))
times = st.floats(0, 1e8)


@given(st.builds(Entry, times, st.lists(rows, max_size=4), st.just(()), st.just(0), st.just(0), st.none()))
def test_each_metric_becomes_one_point_at_its_batchs_time(entry: Entry) -> None:
    points = list(make_points(entry, STARTED_MS))
    assert [point.step for point in points] == [row.step for row in entry.rows for _ in row.metrics]
    assert all(abs(point.timestamp_ms - STARTED_MS - entry.now_s * 1000) <= 1 for point in points)
    values = [value for row in entry.rows for value in row.metrics.values()]
    assert all(a.value == b or (math.isnan(a.value) and math.isnan(b)) for a, b in zip(points, values, strict=True))


@given(st.builds(Entry, times, st.lists(rows, max_size=4), st.just(()), st.just(0), st.just(0), st.none()))
def test_the_same_entry_gives_the_same_points(entry: Entry) -> None:
    assert repr(list(make_points(entry, STARTED_MS))) == repr(list(make_points(entry, STARTED_MS)))


def test_a_closed_round_adds_its_own_metrics() -> None:
    entry = Entry(3.0, [Row(5, {"loss": 0.5, "samples": 96.0})], [closed_round(5, 1.0, 3.0)], results=4, useful=3)
    points = {point.key: point for point in make_points(entry, STARTED_MS)}
    assert points["loss"] == Point("loss", 0.5, STARTED_MS + 3000, 5)
    assert {name: point.value for name, point in points.items()} == {
        "loss": 0.5,
        "samples": 96.0,
        "round_s": 2.0,
        "eligible": 4.0,
        "present": 4.0,
        "arrived": 3.0,
        "samples_per_s": 48.0,
        "wasted_share": 0.25,
    }
    assert {point.step for point in points.values()} == {5}


def test_a_round_of_no_duration_has_no_throughput() -> None:
    entry = Entry(1.0, [Row(5, {"samples": 96.0})], [closed_round(5, 1.0, 1.0)], results=0, useful=0)
    keys = {point.key for point in make_points(entry, STARTED_MS)}
    assert "samples_per_s" not in keys
    assert "wasted_share" not in keys


def test_a_span_gives_overall_and_per_worker_quantiles() -> None:
    workers = [WorkerSpan("worker-0", [0.1] * 99 + [0.3], 0), WorkerSpan("worker-1", [0.5] * 100, 40)]
    entry = Entry(10.0, [], [], 0, 0, Span(70, workers, {"lost worker": 2}))
    points = list(make_points(entry, STARTED_MS))
    assert {(point.timestamp_ms, point.step) for point in points} == {(STARTED_MS + 10_000, 70)}
    assert {point.key: point.value for point in points} == {
        "round_trip_p50_s/all": 0.3,
        "round_trip_p90_s/all": 0.5,
        "round_trip_p99_s/all": 0.5,
        "late_share/all": 0.2,
        "round_trip_p50_s/worker-0": 0.1,
        "round_trip_p90_s/worker-0": 0.1,
        "round_trip_p99_s/worker-0": 0.1,
        "late_share/worker-0": 0.0,
        "round_trip_p50_s/worker-1": 0.5,
        "round_trip_p90_s/worker-1": 0.5,
        "round_trip_p99_s/worker-1": 0.5,
        "late_share/worker-1": 0.4,
        "failures/lost_worker": 2.0,
    }


def test_many_workers_are_logged_only_in_aggregate() -> None:
    workers = [WorkerSpan(f"worker-{number}", [1.0], 1) for number in range(100)]
    keys = {point.key for point in make_points(Entry(10.0, [], [], 0, 0, Span(70, workers, {})), STARTED_MS)}
    assert keys == {"round_trip_p50_s/all", "round_trip_p90_s/all", "round_trip_p99_s/all", "late_share/all"}
