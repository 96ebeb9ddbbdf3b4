"""What a chain prints, and what `show` adds."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.cli.test_commands import ripieno
from tests.support.forked_command import start_command

pytestmark = pytest.mark.e2e

SEARCH = {"workers": 1, "trials": 3, "epochs": 0.2, "space": {"optimizer.lr": {"log": [0.01, 0.3]}}}
SPEC = {
    "task": "tests.support.digits_task:Digits",
    "tracking": {"enabled": False},
    "search": SEARCH,
    "then": [{"merge": {"workers": 1, "method": "ensemble"}}],
}


def test_a_chain_prints_one_summary_with_the_time_waited(tmp_path: Path) -> None:
    (tmp_path / "chain.json").write_text(json.dumps(SPEC))
    with start_command("run", "chain.json", "--name", "chain", output=tmp_path / "log", folder=tmp_path) as command:
        assert command.wait() == 0, command.read_output()
        output = command.read_output()
    (heading,) = re.findall(r"^done  .*", output, re.MULTILINE)
    chain, search, merge = (
        load_outcome(tmp_path / "runs" / name) for name in ("chain", "chain.1-search", "chain.2-merge")
    )
    waited_s, run_s = map(parse_duration, re.findall(r"\d+\.\d s|\d+:\d\d:\d\d", heading))
    assert waited_s > run_s == pytest.approx(chain.elapsed_s, abs=0.5)
    rows = dict(re.findall(r"^(\w.*?)  +(.*)", output, re.MULTILINE))
    assert rows["metrics of"].startswith(merge.run)
    assert rows["test accuracy"] == f"{merge.metrics['test_accuracy']:.4g}"
    assert (rows["chosen"], rows["verdict"]) == (dict(search.rows)["chosen"], dict(merge.rows)["verdict"])
    shown = ripieno("show", search.run, "--state", str(tmp_path / "runs"))[1]
    assert ("trials" in rows, "\ntrials  " in shown) == (False, True)


def parse_duration(text: str) -> float:
    return sum(float(part) * 60**place for place, part in enumerate(reversed(text.removesuffix(" s").split(":"))))
