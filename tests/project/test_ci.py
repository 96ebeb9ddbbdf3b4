"""`.ci/run` succeeds only if every step ran to its end, and it says which tests it left out."""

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
def test_skipped(): pytest.skip("needs a program")

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.soak
@pytest.mark.parametrize("number", range(20))
def test_long(number): pass
"""


@pytest.mark.parametrize(
    ("command", "limit_s", "results"),
    [("true", 100, {"passed"}), ("exit 1", 100, {"FAILED"}), ("exec sleep 100", 3, {"TIMED OUT", "NOT RUN"})],
)
@pytest.mark.parametrize("day", ["1", "14"])
@pytest.mark.parametrize("is_side_step", [False, True])
def test_only_a_complete_run_succeeds(tmp_path, is_side_step, day, command, limit_s, results):
    """The programs that the steps call are stubs, since the real ones would run this test again."""
    stubs = dict.fromkeys((".venv/bin/python", "apt-get", "dpkg"), "true")
    stubs[".ci/wheel"] = command if is_side_step else "true"
    quick_tests = "true" if is_side_step else command
    stubs["micromamba"] = 'mkdir -p "$SCRATCH/programs/bin"'
    stubs[".ci/newcomer"] = 'exec "$@"'
    stubs[".ci/environment"] = 'cp -r .venv "$2"'
    stubs["make"] = f'case "$*" in test) {quick_tests};; esac'
    for name, text in stubs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "LIMIT_S": str(limit_s), "DAY": day}
    shutil.copy(ROOT / ".ci/version_tests.txt", tmp_path / ".ci")
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    done = subprocess.run([script], env=environment, capture_output=True, text=True)
    assert {*re.findall(r"^(\w[\w ]+?) +\d+ s  ", done.stdout, re.MULTILINE), "passed"} == {*results, "passed"}
    assert done.returncode == (results != {"passed"})


@pytest.fixture
def run(tmp_path):
    """Run a module in a repository with the sample tests in two packages, and return its exit code."""
    for package in ("train", "search"):
        (tmp_path / "tests" / package).mkdir(parents=True)
        (tmp_path / "tests" / package / f"test_{package}.py").write_text(SAMPLE)
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['tests.ci.plugin']")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n slow\n soak")
    (tmp_path / ".ci").mkdir()
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": str(ROOT),
        "RIPIENO_TEST_OUTCOMES": str(tmp_path / "outcomes"),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    def run(*words, **variables):
        return subprocess.run([sys.executable, "-m", *words], cwd=tmp_path, env=environment | variables).returncode

    return run


def commit(folder, file, date="2027-01-04T12:00:00"):
    (folder / file).parent.mkdir(parents=True, exist_ok=True)
    (folder / file).write_text("# a change")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", "-c", "commit.gpgsign=false"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", file]):
        subprocess.run([*git, *words], cwd=folder, env=os.environ | {"GIT_COMMITTER_DATE": date}, check=True)


def list_files(folder, name):
    return {line.partition("::")[0] for line in (folder / "plan" / name).read_text().splitlines()}


def test_a_change_runs_its_packages_tests_and_the_count_notices_a_gap(run, tmp_path, capfd):
    commit(tmp_path, "orchestrator/search/tune/messages.py")
    commit(tmp_path, "orchestrator/train/strategy/leases.py")
    assert run("tests.ci.selection", "plan", BASE="HEAD~") == 0
    assert list_files(tmp_path, "selected") == {"tests/train/test_train.py"}
    assert (tmp_path / "plan/remarks").read_text() == ""
    assert run("pytest", "-m", "not slow and not soak") == 0
    assert run("pytest", "--selection=plan/selected", "-m", "slow") == 0
    capfd.readouterr()
    assert run("tests.ci.final_count", "plan") == 1
    assert set(re.findall(r"tests/(\w+)/\w+.py::(\w+)", capfd.readouterr().err)) == {("train", "test_long")}
    assert run("pytest", "--selection=plan/selected", "--not-passed") == 0
    assert run("tests.ci.final_count", "plan") == 0
    outcomes = (tmp_path / "outcomes").read_text()
    assert [outcomes.count(name) for name in ("test_slow", "test_long", "test_search.py::test_long")] == [1, 20, 0]
    assert run("pytest", "--no-skips") == 1

    assert run("tests.ci.durations") == 0
    recorded = [line.split()[::2] for line in (tmp_path / ".ci/durations.txt").read_text().splitlines()]
    assert ["20", "tests/train/test_train.py::test_long"] in recorded


def test_what_does_not_fit_the_time_is_named(run, tmp_path, capfd):
    commit(tmp_path, "README.md")
    commit(tmp_path, "trainers/models/supernet_module.py")
    assert run("tests.ci.selection", "plan", "--seconds", "100", BASE="HEAD~") == 0
    assert list_files(tmp_path, "selected") == list_files(tmp_path, "left-out") == {"tests/search/test_search.py"}
    left_out = len((tmp_path / "plan/left-out").read_text().splitlines())
    assert re.search(rf"\b{left_out} of tests/search/test_search.py", capfd.readouterr().out)
    assert str(left_out) in (tmp_path / "plan/remarks").read_text()


@pytest.mark.parametrize("base", ["", "0" * 40])
def test_an_unknown_base_is_reported_and_the_last_days_commits_count(run, tmp_path, base):
    assert run("tests.ci.selection", "plan", BASE=base) == 0
    assert "BASE" in (tmp_path / "plan/remarks").read_text()
    commit(tmp_path, "orchestrator/search/tune/messages.py", "2027-01-01T12:00:00")
    commit(tmp_path, "orchestrator/train/strategy/leases.py")
    assert run("tests.ci.selection", "plan", BASE=base) == 0
    assert list_files(tmp_path, "selected") == {"tests/train/test_train.py"}
    assert "BASE" in (tmp_path / "plan/remarks").read_text()


def test_the_main_paths_always_run_and_none_may_be_skipped(run, tmp_path, capfd):
    file, main_paths = "tests/train/test_train.py", tmp_path / ".ci/main_paths.txt"
    main_paths.write_text(f"one {file}::test_slow\nanother soak {file}::test_long[3]\n")
    assert run("tests.ci.selection", "plan", "--seconds", "0") == 0
    assert (tmp_path / "plan/selected").read_text().split() == [f"{file}::test_slow", f"{file}::test_long[3]"]
    assert run("pytest", "-m", "not slow and not soak") == run("pytest", "--selection=plan/selected") == 0
    assert run("tests.ci.final_count", "plan") == 0
    main_paths.write_text(f"one {file}::test_skipped\nanother soak {file}::test_long[20]\n")
    capfd.readouterr()
    assert run("tests.ci.final_count", "plan") == 1
    assert set(re.findall(r"test_train.py::(\w+)", capfd.readouterr().err)) == {"test_skipped", "test_long"}


def test_the_turns_of_the_version_tests_cover_each_test_once(run, tmp_path):
    assert [run("pytest", "--turn", f"{turn}/3", "-k", "long") for turn in (1, 2, 3)] == [0] * 3
    tests = [line.split()[-1] for line in (tmp_path / "outcomes").read_text().splitlines()]
    assert len(tests) == len(set(tests)) == 40
