"""outcome.json round trips."""

from __future__ import annotations

from dataclasses import replace
from math import inf, nan
from pathlib import Path

import pytest

from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome, save_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Faults, Outcome

pytestmark = pytest.mark.integration


def outcome(folder: Path) -> Outcome:
    rows, faults = (("left out", "client 3"),), Faults({"unfit": 2}, retried=1, worker_s=(0.5,))
    metrics = {"test_loss": 0.25, "loss": 1.0}
    model = folder / "model.safetensors"
    return Outcome("r", folder, "done", metrics, 3, 2.5, "epochs", 9.0, 0.5, model_file=model, rows=rows, faults=faults)


def test_an_outcome_round_trips(tmp_path: Path) -> None:
    save_outcome(outcome(tmp_path))
    assert load_outcome(tmp_path) == outcome(tmp_path)


@pytest.mark.parametrize("value", [nan, inf, -inf])
def test_non_finite_metrics_round_trip(tmp_path: Path, value: float) -> None:
    save_outcome(replace(outcome(tmp_path), metrics={"test_loss": 0.25, "test_odd": value}))
    again = load_outcome(tmp_path)
    assert again is not None
    assert again.metrics["test_loss"] == 0.25
    assert str(again.metrics["test_odd"]) == str(value)


@pytest.mark.parametrize("text", ["null", "[]", "{}", '{"metrics": 3}', '{"metrics": null}', "{", ""])
def test_an_invalid_outcome_file_reads_as_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "outcome.json").write_text(text)
    assert load_outcome(tmp_path) is None
