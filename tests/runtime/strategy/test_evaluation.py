"""Evaluation in parts: missing metrics, weights, summaries and failures."""

from __future__ import annotations

from collections.abc import Mapping
from math import nan

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import Cause, Counts, Failure, Place, Ref, Result, Row, Work, WorkResult
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.model_evaluation import Evaluation
from ripieno.orchestrator.runtime.strategy.worker_operation_request import WorkRequest

WEIGHTS = Ref("0.weights")

names = st.sampled_from(["loss", "f1", "samples", "weight.loss", "weight.f1", "weight.none", "odd"])
metrics_ = st.dictionaries(names, st.floats(), max_size=6)


def make_result(
    request: WorkRequest, metrics: Mapping[str, float], outputs: Mapping[str, Ref] | None = None, failed: str = ""
) -> WorkResult:
    failure = Failure(Cause.TIMEOUT, failed) if failed else None
    work = Work(1, 0, request.kind, request.inputs, request.params)
    return WorkResult(work, Result(1, 0, "w", outputs or {}, metrics, 0.1, 1.0, failure), 0.0)


def evaluation(samples: int = 2500) -> Evaluation:
    return Evaluation("test", 7, WEIGHTS, samples, all_at_once=True)


@given(st.lists(metrics_, min_size=3, max_size=3))
def test_any_metrics_produce_a_row(parts: list[dict[str, float]]) -> None:
    running = evaluation()
    rows: list[Row] = []
    for request, metrics in zip(running.take_requests(), parts, strict=True):
        rows.extend(running.record_result(make_result(request, metrics)))
    assert [row.step for row in rows] == [7]
    assert running.complete
    assert {"test_samples", "test_weight.loss"}.isdisjoint(rows[0].metrics)


def test_each_mean_is_weighted_over_the_parts_that_have_it() -> None:
    running = evaluation()
    parts: list[dict[str, float]] = [
        {"loss": 1.0, "weight.loss": 30.0, "accuracy": 0.5, "samples": 1000.0},
        {"loss": 4.0, "weight.loss": 10.0, "rare": 0.25, "samples": 1000.0},
        {"accuracy": 0.8, "rare": 0.75, "weight.rare": 3000.0, "samples": 500.0},
    ]
    for request, metrics in zip(running.take_requests(), parts, strict=True):
        running.record_result(make_result(request, metrics))
    expected = {"test_loss": 70 / 40, "test_accuracy": 900 / 1500, "test_rare": 2500 / 4000}
    assert running.metrics() == pytest.approx(expected)


def test_zero_weight_metrics_keep_their_value_and_a_lost_part_gives_no_number() -> None:
    for lost in (False, True):
        running = evaluation(2000)
        parts = [{"precision": 0.0, "weight.precision": 0.0}, {"loss": 4.0, "precision": 0.0, "weight.precision": 0.0}]
        for request, metrics in zip(running.take_requests(), parts, strict=True):
            running.record_result(make_result(request, metrics | ({"weight.": 1.0} if lost else {})))
        assert str(running.metrics()) == str(
            {"test_precision": nan, "test_loss": nan} if lost else {"test_precision": 0.0, "test_loss": 4.0}
        )


def test_collected_values_are_summarized_in_part_order() -> None:
    running = evaluation()
    parts = running.take_requests()
    for request in reversed(parts):
        assert not running.record_result(
            make_result(request, {"loss": 1.0}, {"collected": Ref(f"{request.params['start']}.collected")})
        )
    collected = {f"collected.{n}": Ref(f"{start}.collected") for n, start in enumerate((0, 1000, 2000))}
    assert set(collected.values()) <= set(running.refs())
    (request,) = running.take_requests()
    assert request == WorkRequest("summarise", collected, {"parts": 3}, Place(), Counts.ASIDE)
    assert not running.take_requests()
    assert not running.record_result(make_result(request, {}, failed="it hung"))
    (again,) = running.take_requests()
    assert again == request
    assert running.record_result(make_result(again, {"auc": 0.75})) == [Row(7, {"test_auc": 0.75})]
    assert running.complete
    assert not running.take_requests()


def test_a_summary_that_keeps_failing_fails_the_run_by_name() -> None:
    running = evaluation(10)
    (request,) = running.take_requests()
    running.record_result(make_result(request, {}, {"collected": Ref("1.collected")}))
    for _ in range(2):
        running.record_result(make_result(running.take_requests()[0], {}, failed="it hung"))
    last = make_result(running.take_requests()[0], {}, failed="it hung")
    with pytest.raises(RunFailed, match=r"test .*summary .*3 times.*timeout: it hung"):
        running.record_result(last)


def test_results_for_a_finished_evaluation_are_ignored() -> None:
    before, now = evaluation(10), Evaluation("test", 8, Ref("9.weights"), 10)
    (request,) = before.take_requests()
    before.record_result(make_result(request, {}, {"collected": Ref("1.collected")}))
    (late,) = before.take_requests()
    now.take_requests()
    assert not now.record_result(make_result(late, {"auc": 1.0}))
    assert not now.record_result(make_result(request, {"loss": 1.0}))
    assert not now.complete
