"""The learning rate range test: a short run with an exponentially growing learning rate."""

from __future__ import annotations

import json
from math import inf, isclose
from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.lifecycle.stop_signal import NeverStop
from ripieno.orchestrator.runs.lr_range_test import FACTOR, LOW, CurveRecorder, RangeTestUnsupported, range_test
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.training.lr_range_test_curve import RangeCurve
from tests.support.digits_runs import digits_spec, open_inline_pool

pytestmark = pytest.mark.integration


class Rates(list[float]):
    """The learning rates of a run's steps."""

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.extend(row.metrics["learning_rate"] for row in actions.rows if "loss" in row.metrics)


def execute(tested: Spec, measured: CurveRecorder) -> Outcome:
    return start(tested, open_pool=open_inline_pool, observers=[measured], stop=measured)


@pytest.mark.slow
def test_the_best_learning_rate_is_within_the_reported_range(tmp_path: Path) -> None:
    def spec(learning_rate: float) -> Spec:
        return digits_spec(tmp_path / "runs", workers=2, optimizer={"name": "adamw", "lr": learning_rate}, epochs=3)

    def loss(learning_rate: float) -> float:
        return start(spec(learning_rate), open_pool=open_inline_pool).metrics["test_loss"]

    found = range_test(spec(1.0), execute, NeverStop())
    assert found is not None
    assert not (tmp_path / "runs").exists()
    assert loss(found.best) < min(loss(found.least / 10), loss(found.most * 10))


@pytest.mark.slow
def test_the_suggested_search_range_contains_the_best_learning_rate(tmp_path: Path) -> None:
    def spec(**search: Any) -> Spec:
        adamw = {"name": "adamw", "lr": 1.0}
        given = digits_spec(tmp_path).model_dump(include={"task", "state", "tracking"})
        return Spec.model_validate({**given, "search": {"workers": 2, "optimizer": adamw, "confirm": None, **search}})

    found = range_test(spec(space={"model.width": {"choice": [16, 64]}}), execute, NeverStop())
    assert found is not None
    rates = {"optimizer.lr": {"choice": [10.0**power for power in range(-6, 2)]}}
    outcome = start(spec(space=rates, method="grid", epochs=2, model={"width": 16}), open_pool=open_inline_pool)
    best = json.loads(outcome.tags["ripieno.chosen"])["optimizer.lr"]
    assert found.search_low < best < found.most


def test_the_curve_uses_the_actual_learning_rates(tmp_path: Path) -> None:
    rates = Rates()

    def noted(tested: Spec, measured: CurveRecorder) -> Outcome:
        return start(tested, open_pool=open_inline_pool, observers=[measured, rates], stop=measured)

    found = range_test(digits_spec(tmp_path, workers=1), noted, NeverStop())
    assert found is not None
    assert all(isclose(point.learning_rate, rate) for point, rate in zip(found.points, rates, strict=False))
    assert isclose(found.points[-1].learning_rate, LOW * FACTOR ** (len(found.points) - 1))


def test_no_range_is_reported_if_nothing_trains(tmp_path: Path) -> None:
    with pytest.raises(RangeTestUnsupported, match="this spec is merge"):
        range_test(
            Spec.model_validate({"task": "a:B", "merge": {"workers": 1, "sources": ["run:x"]}}), execute, NeverStop()
        )
    broken = digits_spec(tmp_path).model_copy(update={"task": "tests.support.invalid_tasks:NotANumber"})
    with pytest.raises(RunFailed, match="before the first optimizer step"):
        range_test(broken, execute, NeverStop())


@pytest.mark.parametrize("zero", [0.0, -5.0])
def test_a_steep_or_infinite_loss_ends_the_curve(zero: float) -> None:
    curve = RangeCurve()
    assert all(curve.add(rate, zero + loss) for rate, loss in enumerate([5.0] * 9 + [4.0] * 9 + [3.0] * 9, start=1))
    assert curve.knee == 27
    assert not curve.add(28, 99.0)
    assert not curve.add(29, inf)
