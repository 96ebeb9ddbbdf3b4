"""The components of examples/plugin work wherever a spec is read, validated, simulated and run."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.message_assertions import Mentions
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PLUGIN = ROOT / "examples" / "plugin"
REFUSED = (
    "train.quorum.half.more: -1 … >= 0",
    "federate.aggregation.halfway.share: 0 is not a number > 0",
    "merge.method.middle.part: 2 is not a number <= 1",
)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of a process in which pip has installed it, and another package, which is broken."""
    packages = tmp_path_factory.mktemp("site-packages")
    groups = tomllib.loads((PLUGIN / "pyproject.toml").read_text(encoding="utf-8"))["project"]["entry-points"]
    for name, points in (("additions", groups), ("broken", {"ripieno.quorums": {"worse": "no_such_module:Worse"}})):
        (dist_info := packages / f"{name}-0.1.dist-info").mkdir()
        (dist_info / "METADATA").write_text(f"Name: {name}\nVersion: 0.1\n")
        lines = [line for group in points for line in (f"[{group}]", *(f"{k} = {v}" for k, v in points[group].items()))]
        (dist_info / "entry_points.txt").write_text("\n".join(lines))
    folders = (packages, PLUGIN, ROOT)
    return {**os.environ, "PYTHONPATH": ":".join(map(str, folders))}


def python(installed: dict[str, str], *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, env=installed, capture_output=True, text=True, check=False
    )


def test_each_plugin_needs_only_a_file_and_an_entry_point(installed: dict[str, str], tmp_path: Path) -> None:
    done = python(installed, "-m", "tests.support.plugin_example", str(tmp_path / "state"))
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    assert result["outcomes"] == dict.fromkeys(("train", "federate", "search", "merge"), "done")
    assert result["decided"] == {"train": [[3, "half of the workers"]], "federate": [[2, "half of the workers"]]}
    assert result["stateful"] == ["done", True]
    assert result["simulated"] == ["half"]
    for refused, facts in zip(result["refused"], REFUSED, strict=True):
        assert refused == Mentions(facts)


SOME, OTHERS = "ripieno.testing.test_quorums -k half", "ripieno.testing -k 'elsewhere or median or fedadmm or middle'"


@pytest.mark.parametrize("suites", [SOME, *soak_only(OTHERS)])
def test_the_plugins_pass_the_contract_suites(installed: dict[str, str], suites: str) -> None:
    done = python(installed, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--pyargs", *shlex.split(suites))
    assert done.returncode == 0, done.stdout


def test_the_manuals_example_matches_the_plugin() -> None:
    page = (ROOT / "docs" / "pages" / "extending.md").read_text(encoding="utf-8")
    assert (PLUGIN / "additions" / "quorum.py").read_text(encoding="utf-8") in page


def test_doctor_lists_plugins_and_reports_broken_ones(installed: dict[str, str]) -> None:
    program = (
        "from ripieno.orchestrator.cli.doctor_command import _check_plugins\n"
        "for finding in _check_plugins(): print(*finding)"
    )
    done = python(installed, "-W", "ignore", "-c", program)
    first, second = done.stdout.splitlines()
    assert "half (quorums, additions 0.1), elsewhere (searchers, additions 0.1)" in first
    assert second == Mentions("worse (quorums, broken 0.1) … ModuleNotFoundError … no_such_module")
