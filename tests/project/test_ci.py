"""`.ci/run` succeeds only if every step ran to its end, and its shards cover every long test."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration


ROOT = Path(__file__).parents[2]
SAMPLE = """
import pytest

def test_quick(): pass
def test_rotating(): pass
def test_skipped(): pytest.skip("needs a program")

@pytest.mark.soak
@pytest.mark.parametrize("number", range(20))
def test_long(number): pass
"""


@pytest.mark.parametrize(
    ("command", "limit_s", "results"),
    [("true", 100, {"passed"}), ("exit 1", 100, {"FAILED"}), ("exec sleep 100", 3, {"TIMED OUT", "NOT RUN"})],
)
@pytest.mark.parametrize("shard", ["1", "14"])
@pytest.mark.parametrize("is_side_step", [False, True])
def test_only_a_complete_run_succeeds(tmp_path, is_side_step, shard, command, limit_s, results):
    """The programs that the steps call are stubs, since the real ones would run this test again."""
    stubs = dict.fromkeys((".venv/bin/python", "apt-get", "dpkg"), "true")
    stubs[".ci/wheel"] = command if is_side_step else "true"
    slow_tests = "true" if is_side_step else command
    stubs["micromamba"] = 'mkdir -p "$SCRATCH/programs/bin"'
    stubs[".ci/newcomer"] = 'exec "$@"'
    stubs[".ci/environment"] = 'cp -r .venv "$2"'
    stubs["make"] = f'touch "$RIPIENO_TEST_OUTCOMES"; case "$*" in *test-all) {slow_tests};; esac'
    for name, text in stubs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "LIMIT_S": str(limit_s), "SHARD": shard}
    shutil.copy(ROOT / ".ci/version_tests.txt", tmp_path / ".ci")
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    done = subprocess.run([script], env=environment, capture_output=True, text=True)
    assert {*re.findall(r"^(\w[\w ]+?) +\d+ s  ", done.stdout, re.MULTILINE), "passed"} == {*results, "passed"}
    assert done.returncode == (results != {"passed"})


@pytest.fixture
def run(tmp_path):
    """Run a module in a project with the sample tests, and return its exit code."""
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['tests.support.ci_accounting']")
    (tmp_path / ".ci").mkdir()
    (tmp_path / ".ci/rotation.txt").write_text("# a comment\n2/2 test_sample.py::test_rotating\n")
    outcomes = tmp_path / "outcomes"
    environment = {
        "PYTHONPATH": str(ROOT),
        "RIPIENO_TEST_OUTCOMES": str(outcomes),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    def run(*words):
        return subprocess.run([sys.executable, "-m", *words], cwd=tmp_path, env=environment).returncode

    return run


def test_the_shards_cover_every_test_and_the_count_notices_a_gap(run, tmp_path, capfd):
    outcomes = tmp_path / "outcomes"
    assert run("pytest", "--shard", "1/2") == 0
    assert [run("tests.support.ci_accounting", shard) for shard in ("1/2", "2/2")] == [0, 1]
    assert set(re.findall(r"test_sample.py::(\w+)", capfd.readouterr().err)) == {"test_long", "test_rotating"}
    assert run("pytest", "--shard", "2/2", "--no-skips") == 1
    assert {line.split()[0] for line in outcomes.read_text().splitlines()} == {"passed", "skipped"}
    assert run("tests.support.ci_accounting", "1/1") == 0
    assert outcomes.read_text().count("test_long") == 20
    assert outcomes.read_text().count("test_rotating") == 1
    (tmp_path / ".ci/rotation.txt").write_text("1/2 test_sample.py::test_renamed\n")
    assert run("tests.support.ci_accounting", "1/1") == 1
    assert "test_renamed" in capfd.readouterr().err


def test_every_shard_runs_the_main_paths_and_may_not_skip_one(run, tmp_path, capfd):
    main_paths = tmp_path / ".ci/main_paths.txt"
    main_paths.write_text("one test_sample.py::test_rotating\nanother soak test_sample.py::test_long[3]\n")
    for shard in ("1/2", "2/2"):
        assert run("pytest", "--shard", shard) == 0
    outcomes = (tmp_path / "outcomes").read_text()
    assert [outcomes.count(name) for name in ("test_rotating", "test_long[3]", "test_long[4]")] == [2, 2, 1]
    assert run("tests.support.ci_accounting", "1/2") == 0
    main_paths.write_text("one test_sample.py::test_skipped\nanother soak test_sample.py::test_long[20]\n")
    assert run("tests.support.ci_accounting", "1/2") == 1
    assert set(re.findall(r"test_sample.py::(\w+)", capfd.readouterr().err)) == {"test_skipped", "test_long"}
