"""Searches over functions and commands on real worker processes, with every kind of trial failure."""

import json
import sys
from collections import Counter
from pathlib import Path

import psutil
import pyarrow as pa
import pytest
from mlflow import MlflowClient

import ripieno
from ripieno.cluster.launchers.launcher_interface import DRAIN_SIGNAL
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import StopAfter
from tests.support.fork_server import get_fork_server
from tests.support.message_assertions import Mentions
from tests.support.search_objectives import descend, read_notes

pytestmark = pytest.mark.integration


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


def open_pool(started, spec, values):
    return open_remote_pool(started, spec, values, LocalProcesses(get_fork_server()), describe=get_verb(spec).members)


@pytest.fixture
def search(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(section, stop=None, observers=(), **top):
        section = {"workers": 2, "metric": "loss", "method": "grid", **section}
        spec = Spec.model_validate({"search": section, "tracking": {"enabled": False}, **top})
        outcome = start(spec, open_pool=open_pool, stop=stop, observers=[stop] if stop else observers)
        if stop:
            assert outcome.outcome == "interrupted"
            outcome = resume(outcome.folder, open_pool=open_pool)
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
    assert outcome.reason == Mentions("code 1")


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
    assert [row["cause"] for row in rows if row["status"] == "failed"] == [Mentions("3 … 2")] * 2
    running = {}
    for entry in read_notes(tmp_path):
        if entry["event"] == "end":
            del running[entry["trial"]]
            continue
        gpus = running[entry["trial"]] = entry["gpus"].split(",")
        assert len(gpus) == int(entry["threads"]) == rows[entry["trial"]]["config.cpus"]
        taken = [gpu for held in running.values() for gpu in held]
        assert len(taken) == len(set(taken))


def test_a_preempted_function_continues_from_its_checkpoint(search, tmp_path):
    section = {"objective": "tests.support.search_objectives:descending", "space": {"x": {"choice": [0.2, 0.4]}}}
    _, rows = search(section, stop=StopAfter(6))
    for row in rows:
        assert row["points"] == [{"epochs": n, "value": descend([row["config.x"]] * n)} for n in range(1, 10)]
    assert len(read_notes(tmp_path)) <= 2 * 9 + 2, "each trial repeats at most the step in progress"


@pytest.mark.parametrize("shared", [{}, {"trial_resources": {"cpu": 0.5}}])
def test_pbt_copies_the_checkpoints_of_a_function(search, shared):
    section = {"objective": "tests.support.search_objectives:descending_in_order", "space": {"x": {"float": [0.01, 1]}}}
    outcome, rows = search({**section, "method": {"pbt": {"interval": 2}}, "trials": 4, "epochs": 9, **shared})
    folders = [outcome.folder / f"trials/{row['trial']}/last_checkpoint" for row in rows]
    schedules = [json.loads((folder / "state/rates").read_text()) for folder in folders]
    assert [(row["epochs"], row["value"]) for row in rows] == [(9, descend(rates)) for rates in schedules]
    assert len({rates[0] for rates in schedules}) < 4, "some trials have a common ancestor"
    assert any(len(set(rates)) > 1 for rates in schedules)
    assert ripieno.SearchResult.load("last").best_checkpoint == folders[[row["rank"] for row in rows].index(1)]


def test_each_trial_logs_to_a_nested_run_under_the_same_names(search):
    section = {"objective": "tests.support.search_objectives:held", "keep": 2}
    outcome, rows = search({**section, "space": {name: {"float": [0, 1]} for name in "xy"}}, tracking={})
    client = MlflowClient(outcome.tracking_uri)
    parent = client.get_run(outcome.mlflow_run_id)
    children = client.search_runs([parent.info.experiment_id], f"tags.mlflow.parentRunId = '{parent.info.run_id}'")
    logged = {name: value for name, value in parent.data.metrics.items() if name.rpartition("/")[2] == "x"}
    assert logged == {f"trial-{row['trial']}/x": row["config.x"] for row in rows}
    assert sorted((run.info.run_name, run.data.metrics["x"], float(run.data.params["y"])) for run in children) == [
        (f"trial {row['trial']}", row["config.x"], row["config.y"]) for row in rows
    ]
    assert Counter((run.info.status, "loss" in run.data.metrics) for run in children) == {("FINISHED", True): 9}


RESUMING = """
import os, pathlib, signal, sys, time
saved = pathlib.Path(sys.argv[1], "saved")
assert "RANK" not in os.environ and sys.argv[1] == os.environ["RIPIENO_CHECKPOINT_DIR"]
def save(*_):
    time.sleep(3)
    saved.write_text(sys.argv[2])
    sys.exit()
if not saved.exists():
    signal.signal(signal.SIGTERM, save)
    saved.with_name("pid").write_text(str(os.getpid()))
    saved.with_name("pid").rename("waiting/" + sys.argv[2])
    time.sleep(600)
print("usage: prints RIPIENO_METRICS lines")
print("\\r 50%|#  | 1/2\\r100%|###| 2/2", end="")
print("RIPIENO_METRICS", saved.read_text())
"""


class StopOnceWaiting(StopAfter):
    def __call__(self):
        return len(list(Path().glob("waiting/*"))) == 2


def test_a_preempted_command_gets_its_grace_period_and_its_own_checkpoint_folder(search):
    section = {"command": ["python", "-c", RESUMING, "{checkpoint_dir}", "{x}"], "grace_s": 60}
    section |= {"shared_files": ["waiting/"]}
    _, rows = search({**section, "space": {"x": {"choice": [1, 2]}}}, StopOnceWaiting(0), times={"hard_deadline_s": 60})
    assert sorted((row["config.x"], row["value"]) for row in rows) == [(1, 1), (2, 2)]


def test_a_command_on_a_draining_worker_saves_its_checkpoint_and_starts_again(search, tmp_path):
    class Drain:
        def observe(self, batch, actions):
            for file in tmp_path.glob("waiting/*"):
                worker = psutil.Process(int(file.read_text())).parents()[2]  # above the two reapers
                worker.send_signal(DRAIN_SIGNAL)
                file.unlink()

    section = {"command": ["python", "-c", RESUMING, "{checkpoint_dir}", "{x}"], "grace_s": 60, "workers": 1}
    section |= {"shared_files": ["waiting/"]}
    outcome, (row,) = search({**section, "space": {"x": {"choice": [7]}}}, observers=[Drain()])
    assert (row["value"], outcome.faults.left) == (7, 1)


DISTRIBUTED = """
import os, sys
x, rank = int(sys.argv[1]), int(os.environ["RANK"])
if x == 0 and rank == 1:
    sys.exit("bad rank")
import torch, torch.distributed as dist
dist.init_process_group("gloo")
dist.all_reduce(total := torch.tensor(x * (rank + 1)))
print("RIPIENO_METRICS", total.item() + 100 * rank)
dist.destroy_process_group()
"""


@pytest.mark.parametrize(("hosts", "processes"), [(1, 2), (2, None)])
def test_a_trial_of_a_command_has_several_ranks(search, hosts, processes):
    section = {"command": ["python", "-c", DISTRIBUTED, "{x}"], "workers": 1, "processes": processes}
    section |= {"space": {"x": {"choice": [0, 5]}}, "enqueue": [{"x": 0}]}
    _, (failed, done) = search(section, resources={"per_worker": {"cpu": 2, "hosts": hosts}})
    assert "bad rank" in failed["cause"]
    assert done["points"] == [{"epochs": 1, "value": 15}]


def test_equal_scores_get_a_warning(search):
    outcome, _ = search({"command": ["sh", "-c", "echo RIPIENO_METRICS 1; : {x}"], "space": {"x": {"int": [1, 3]}}})
    assert "warning" in dict(outcome.rows)
