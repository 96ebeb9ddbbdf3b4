"""Throughput counts the results that were used, over the time in which rounds were open."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.engine.core.messages import Actions, ClosedRound, EventBatch, Result, Row
from ripieno.orchestrator.records.statistics.run_statistics import Throughput


def prepared(worker: str, **effort: float) -> Result:
    return Result(-1, 1, worker, {}, {"rehearsed": 1.0, **effort}, 1.0, 0.0)


def test_tokens_and_flops_count_only_the_samples_that_steps_used() -> None:
    speed, effort = Throughput(), {"tokens": 100.0, "operations": 3e9, "peak": 1e12}
    speed.observe(EventBatch(0.0, (prepared("a", **effort), prepared("b", **effort))), Actions())
    for number, (opened_s, closed_s) in enumerate([(10.0, 12.0), (13.0, 15.0)], start=1):
        closed = ClosedRound(number, opened_s, closed_s, closed_s, 1, 2, 2, 1)
        speed.observe(EventBatch(closed_s, ()), Actions(closed=[closed], rows=[Row(number, {"samples": 50.0})]))
    assert speed.metrics == pytest.approx({"samples_per_s": 20, "tokens_per_s": 2000, "mfu": 0.03})


def test_unknown_quantities_are_not_reported() -> None:
    speed = Throughput()
    assert speed.metrics == {}
    known = prepared("a", operations=3e9, peak=1e12)
    speed.observe(EventBatch(0.0, (known, prepared("b", operations=3e9))), Actions())
    closed = ClosedRound(1, 0.0, 1.0, 1.0, 1, 2, 2, 1)
    speed.observe(EventBatch(1.0, ()), Actions(closed=[closed], rows=[Row(1, {"samples": 50.0})]))
    assert speed.metrics == {"samples_per_s": 50}
