"""Searches over functions and commands on real worker processes, with every kind of trial failure."""

import sys

import psutil
import pyarrow as pa
import pytest

from ripieno.cluster.launchers.local_launcher import LocalProcesses
from ripieno.orchestrator.running.run_lifecycle import start
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.workers.worker_launch import open_remote_pool
from tests.support.fork_server import get_fork_server
from tests.support.search_objectives import read_notes

SCRIPT = """
import os, signal, subprocess, sys, time
case = sys.argv[1].removeprefix("--case=")
if case == "stubborn":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    open(os.environ["RIPIENO_TRIAL_DIR"] + "/pids", "w").write(f"{os.getpid()} {child.pid}")
    print('RIPIENO_METRICS {"loss": 2, "step": 3}')
    print('RIPIENO_METRICS {"loss": 0, "step": 4}')
    time.sleep(600)
if case == "exit":
    sys.exit("out of luck")
if case != "silent":
    print("RIPIENO_METRICS", {"a b; $(false)": '{"loss": 1}', "nan": "NaN", "broken": "{"}[case])
"""


@pytest.fixture
def search(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(section, **top):
        section = {"workers": 2, "metric": "loss", "method": "grid", **section}
        spec = Spec.model_validate({"search": section, "tracking": {"enabled": False}, **top})
        outcome = start(spec, open_pool=lambda *given: open_remote_pool(*given, LocalProcesses(get_fork_server())))
        return outcome, pa.ipc.open_file(outcome.folder / "results" / "trials.arrow").read_all().to_pylist()

    return run


def test_function_failures_are_recorded_with_their_causes(search, tmp_path):
    expected = {
        "none": ("done", ""),
        "raise": ("failed", "ValueError: bad \\x1b[31m value"),
        "exit": ("failed", "SystemExit: 3"),
        "os._exit": ("failed", "code 4"),
        "segfault": ("failed", "SIGSEGV"),
        "hang": ("failed", "timeout"),
        "nan": ("diverged", "nan"),
        "text": ("failed", "'0.5'"),
    }
    section = {"objective": "tests.support.search_objectives:faulty", "space": {"fault": {"choice": list(expected)}}}
    outcome, rows = search(section, times={"hard_deadline_s": 2})
    assert (outcome.outcome, outcome.metrics, len(rows)) == ("done", {"best_loss": 1.0}, len(expected))
    for row in rows:
        status, cause = expected[row["config.fault"]]
        assert (row["status"], row["points"]) == (status, [{"epochs": 1, "value": 5}])
        assert cause in row["cause"]
    (hung,) = read_notes(tmp_path)
    assert not psutil.pid_exists(hung["pid"])
    assert outcome.faults.left == 0


def test_command_failures_are_recorded_with_their_causes(search):
    expected = {
        "a b; $(false)": ("done", 1, ""),
        "stubborn": ("done", 2, ""),
        "exit": ("failed", None, "code 1: out of luck"),
        "nan": ("diverged", None, "nan"),
        "broken": ("failed", None, "RIPIENO_METRICS {"),
        "silent": ("failed", None, "did not report"),
    }
    section = {"command": [sys.executable, "-c", SCRIPT], "epochs": 3, "space": {"case": {"choice": list(expected)}}}
    outcome, rows = search(section)
    assert len(rows) == len(expected)
    for row in rows:
        status, value, cause = expected[row["config.case"]]
        assert (row["status"], row["value"]) == (status, value)
        assert cause in row["cause"]
    (pids,) = outcome.folder.glob("trials/*/pids")
    assert not any(psutil.pid_exists(int(pid)) for pid in pids.read_text().split())


def test_a_search_that_fails_still_has_its_table(search):
    outcome, rows = search({"command": ["false"], "space": {"x": {"int": [1, 3]}}})
    assert (outcome.outcome, [row["status"] for row in rows]) == ("failed", ["failed"] * 3)


def test_trials_share_a_worker_by_their_own_resources(search, tmp_path):
    section = {
        "objective": "tests.support.search_objectives:shared",
        "workers": 1,
        "method": "random",
        "known": [{"config": {"cpus": 1, "copy": copy}, "value": 0} for copy in (0, 1)],
        "space": {"cpus": {"choice": [1, 2, 3]}, "copy": {"choice": [0, 1]}},
        "trial_resources": {"cpu": "cpus", "gpu": "cpus"},
    }
    _, rows = search(section, resources={"per_worker": {"cpu": 2, "gpu": 2}})
    assert {(row["config.cpus"], row["status"]) for row in rows} == {(1, "done"), (2, "done"), (3, "failed")}
    running = {}
    for entry in read_notes(tmp_path):
        if entry["event"] == "end":
            del running[entry["trial"]]
            continue
        gpus = running[entry["trial"]] = entry["gpus"].split(",")
        assert len(gpus) == int(entry["threads"]) == rows[entry["trial"]]["config.cpus"]
        taken = [gpu for held in running.values() for gpu in held]
        assert len(taken) == len(set(taken))
