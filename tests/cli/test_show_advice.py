"""`ripieno show RUN --advice`: the parts add up to the elapsed time, and each large part gets a suggestion."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.cli.performance_advice import RunAdvice, render_advice
from ripieno.orchestrator.cli.run_output_formatting import render_text
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.records.statistics.time_breakdown import TimeBreakdown, TimeCategory, suggest_speedups
from ripieno.orchestrator.spec import Spec
from tests.support.recorded_events import make_spec, simulate_run

LONG = {"epochs": 4, "evaluate_every": {"epochs": 4}}


def seen(spec: Spec, latency: Latency) -> tuple[dict[TimeCategory, float], list[str], float]:
    """Simulate a run and return its time breakdown, its advice and its duration."""
    spent = TimeBreakdown()
    for batch, actions in simulate_run(spec, latency):
        spent.observe(batch, actions)
    uses_s = spent.seconds()
    return dict(uses_s), list(suggest_speedups(spec, spent, uses_s)), spent.summary.elapsed_s


SLOW_ONE = Latency(Constant(1.0), by_worker={3: Constant(4.0)}, by_kind={"aggregate": Constant(0.01)})


@pytest.mark.parametrize(
    ("train", "latency", "use", "parts"),
    [
        (
            {"quorum": "full"},
            SLOW_ONE,
            TimeCategory.OTHERS,
            ("worker-3", "4.00 s", "1.00 s", "train.quorum=dynamic"),
        ),
        (
            {"quorum": {"static": {"k": 3}}},
            SLOW_ONE,
            TimeCategory.UNUSED,
            ("3 of 4", "train.workers=3"),
        ),
        (
            {"quorum": "full"},
            Latency(Constant(0.1), by_kind={"aggregate": Constant(0.4)}),
            TimeCategory.BETWEEN,
            ("100 ms", "400 ms", "train.batch_size"),
        ),
        (
            {"quorum": "full", "evaluate_every": {"rounds": 1}},
            Latency(Constant(0.1), by_kind={"aggregate": Constant(0.01), "evaluate": Constant(3.0)}),
            TimeCategory.EVALUATION,
            ("train.evaluate_every",),
        ),
    ],
)
@pytest.mark.slow
def test_large_time_costs_are_listed_with_advice(
    train: dict[str, object], latency: Latency, use: TimeCategory, parts: tuple[str, ...]
) -> None:
    uses_s, messages, elapsed_s = seen(make_spec(**{**LONG, **train}), latency)
    assert sum(uses_s.values()) == pytest.approx(elapsed_s)
    assert uses_s[use] > 0.15 * elapsed_s
    assert any(all(part in each for part in parts) for each in messages), messages


def test_a_compute_bound_run_gets_no_advice() -> None:
    latency = Latency(Constant(1.0), by_kind={"aggregate": Constant(0.01), "evaluate": Constant(0.01)})
    uses_s, messages, _ = seen(make_spec(quorum="full", **LONG), latency)
    assert messages == []
    assert "no suggestions" in render_text(render_advice(RunAdvice("r-1", uses_s, ())))
