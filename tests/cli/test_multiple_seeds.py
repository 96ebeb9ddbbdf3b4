"""`ripieno run --seeds`: statistics over the completed runs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from ripieno.orchestrator.cli.multi_seed_runs import render_seed_summary, run_with_seeds
from ripieno.orchestrator.cli.run_output_formatting import render_text
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.spec import Spec
from tests.cli.test_run_listing import make_outcome

SPEC = Spec.model_validate({"task": "line:Line", "train": {"workers": 1}, "seed": 7})
ENDS = {"done": [0.8, 0.9, 1.0], "failed": [0.8, None, 1.0], "interrupted": [0.8, None]}


@pytest.mark.parametrize("worst", ENDS)
def test_completed_runs_report_a_mean_and_standard_deviation(worst: str, tmp_path: Path) -> None:
    seeds = []

    def execute(spec: Spec) -> Outcome:
        accuracy = ENDS[worst][len(seeds)]
        seeds.append(spec.seed)
        ended = replace(make_outcome(tmp_path / f"r-{spec.seed}"), metrics={"test_accuracy": accuracy or 0.0})
        return ended if accuracy else replace(ended, outcome=worst)

    result = run_with_seeds(SPEC, 3, execute)
    assert seeds == [7, 8, 9][: len(ENDS[worst])]
    assert result.outcome == worst
    done = [accuracy for accuracy in ENDS[worst] if accuracy]
    value = result.metrics["test_accuracy"]
    assert value.mean == pytest.approx(sum(done) / len(done))
    assert value.deviation == pytest.approx({3: 0.1, 2: 0.02**0.5, 1: 0.0}[len(done)])


def test_each_seed_is_reported_on_one_line(tmp_path: Path) -> None:
    ended = replace(make_outcome(tmp_path / "r"), metrics={"test_loss": 0.25, "test_accuracy": 0.9})
    text = render_text(render_seed_summary(run_with_seeds(SPEC, 2, lambda _: ended)))
    assert [line.split() for line in text.splitlines() if line.strip()] == [
        ["done", "2", "runs", "mean", "±", "standard", "deviation"],
        ["test", "accuracy", "0.9", "±", "0"],
        ["test", "loss", "0.25", "±", "0"],
    ]
