"""`ripieno range-test` on real workers: its output and plot."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from matplotlib.image import imread

from tests.cli.test_commands import ripieno

SPEC = """
task: tests.support.digits_task:Digits
train: {workers: 2, batch_size: 50, optimizer: {name: sgd, lr: 0.1}}
"""


@pytest.mark.soak
def test_range_test_plots_and_suggests_a_rate_without_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.yaml").write_text(SPEC)
    code, out, _ = ripieno("range-test", "train.yaml")
    assert code == 0
    assert "ripieno run train.yaml --set train.optimizer.lr=" in out
    assert imread(tmp_path / "range-test.png").std() > 0.05  # not blank
    assert not (tmp_path / "runs").exists()
    code, out, _ = ripieno("range-test", "train.yaml", "--json")
    assert code == 0
    found = json.loads(out)
    assert found["least"] < found["best"] < found["most"] <= found["curve"][-1]["learning_rate"]
