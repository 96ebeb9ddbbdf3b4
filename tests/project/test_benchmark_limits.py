"""A benchmark fails when it misses a claim or a regression bound, and each claim can fail."""

import json
import sys
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from benchmarks.__main__ import main
from benchmarks.checks import RESULTS, judge, load_stored_reports
from benchmarks.harness import Report
from benchmarks.limits import CLAIMS, LIMITS
from benchmarks.regressions.measure import RELEASE
from tests.compat.stored_releases import ALL


@pytest.fixture
def run(monkeypatch):
    """Run the command on a benchmark whose measurement is replaced by these rows."""
    app = typer.Typer()
    app.command()(main)

    def run(name, rows, *options):
        module = SimpleNamespace(measure=lambda quick: Report(name, {}, rows))
        monkeypatch.setitem(sys.modules, f"benchmarks.{name}.measure", module)
        return CliRunner().invoke(app, [name, *options], catch_exceptions=False)

    return run


def list_merges(ours, mean=0.5):
    scores = {"regmean_plusplus": ours, "task_arithmetic": 0.5, "wise_ft": mean}
    return [{"method": method, "normalized accuracy": score} for method, score in scores.items()]


@pytest.mark.parametrize(
    ("name", "rows", "result", "code"),
    [
        ("merge_quality", list_merges(0.8), "claim met", 0),
        ("merge_quality", list_merges(0.5), "claim missed", 1),
        ("merge_quality", list_merges(0.8) + list_merges(0.5), "claim missed", 1),
        ("merge_quality", list_merges(0.8) + list_merges(float("nan")), "claim missed", 1),
        ("merge_quality", list_merges("hangs"), "claim missed", 1),
        ("merge_quality", list_merges(0.8, mean=0.8), "claim invalid control", 1),
        ("merge_quality", list_merges(0.8, mean=None), "claim invalid control", 1),
        ("merge_quality", [], "claim not measured", 0),
        ("regressions", [{"program": "train", "ratio": 1.0}], "bound met", 0),
        ("regressions", [{"program": "train", "ratio": 1.5}], "bound missed", 1),
        ("tracking", [{"on / off": 0.5}], "goal missed", 0),
    ],
)
def test_the_exit_code_follows_the_worst_case(run, name, rows, result, code):
    done = run(name, rows)
    assert result in done.output
    assert done.exit_code == code


def test_a_miss_is_stored_as_measurements_only(run, tmp_path):
    assert run("merge_quality", list_merges(0.5), "--json", str(tmp_path / "report")).exit_code == 1
    report = json.loads((tmp_path / "report").read_bytes())
    assert report["rows"] == list_merges(0.5)
    assert report.keys() == {"benchmark", "commit", "code", "machine", "settings", "rows"}
    assert [file.name for file in RESULTS.iterdir() if "targets" in json.loads(file.read_bytes())] == []


def test_an_option_that_a_benchmark_lacks_is_refused(run):
    done = run("tracking", [], "--part", "some")
    assert done.exit_code == 2
    assert "part" in done.output


def test_every_limit_has_a_stored_figure_and_none_fails():
    verdicts = judge(LIMITS, load_stored_reports())
    assert [str(verdict) for verdict in verdicts if verdict.fails] == []
    measured = [verdict.check for verdict in verdicts if verdict.value is not None]
    missing = [check for checks in LIMITS.values() for check in checks if check not in measured]
    assert [check.text for check in missing if check.benchmark != "gpu"] == []  # its figures need a real GPU


def test_every_claim_is_missed_with_its_feature_off():
    disabled = [claim._replace(figure=claim.control[1], control=None) for claim in CLAIMS]
    verdicts = judge({"claim": disabled}, load_stored_reports())
    assert [verdict.result for verdict in verdicts] == ["missed"] * len(CLAIMS)


def test_regressions_are_measured_against_the_latest_release():
    assert ALL[-1] == RELEASE
