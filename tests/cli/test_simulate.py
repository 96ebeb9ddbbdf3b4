"""`ripieno simulate`: its table, plot and errors."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from matplotlib.image import imread

from tests.cli.test_commands import ripieno

SPEC = """
task: tests.support.digits_task:Digits
train: {workers: 4, batch_size: 50, epochs: 1, quorum: {static: {k: 3}}, optimizer: {name: sgd, lr: 0.1}}
"""


@pytest.fixture
def spec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.yaml").write_text(SPEC)
    return "train.yaml"


@pytest.mark.slow
def test_simulate_writes_a_table_and_a_plot_but_no_run(spec: str, tmp_path: Path) -> None:
    code, out, _ = ripieno(
        "simulate", spec, "--latency", "pareto:1.5", "--step-seconds", "0.1", "--price", "2", "--out", "there"
    )
    assert code == 0
    for expected in (
        "static 3 (spec)",
        "full",
        "dynamic",
        "dbw",
        "rate",
        "adasync",
        "cost",
        "assumed: pareto:1.5",
        "modeled",
    ):
        assert expected in out
    image = imread(tmp_path / "there" / "simulation.png")
    assert image.std() > 0.05  # not blank
    assert not (tmp_path / "runs").exists()


@pytest.mark.slow
def test_json_has_a_row_for_each_quorum(spec: str) -> None:
    code, out, _ = ripieno("simulate", spec, "--latency", "exponential:0.7", "--json", "--workers", "6")
    assert code == 0
    result = json.loads(out)
    assert result["workers"] == 6
    assert {row["quorum"] for row in result["rows"]} >= {"full", "dynamic", "static 1", "static 5"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ((), "--latency and --trace"),
        (("--latency", "nope"), "--latency: 'nope'"),
        (("--trace", "nope"), "no runs in runs"),
        (("--latency", "constant", "--slow", "5:2"), "--slow 5:2"),
        (("--latency", "constant", "--set", "train.local_steps=4"), "--compute"),
        (("--latency", "constant", "--set", "train.batch_size=0"), "train.batch_size"),
    ],
)
def test_invalid_options_give_a_one_line_error(spec: str, options: tuple[str, ...], message: str) -> None:
    code, out, err = ripieno("simulate", spec, *options)
    assert code == 2
    assert message in err
    assert "Traceback" not in err + out
