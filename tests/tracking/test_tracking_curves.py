"""Every metric that a trial reports is a curve in MLflow, while the trial runs and without duplicate points."""

import subprocess
import sys
from math import isnan
from pathlib import Path

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.stored_trials import read_stored_trials
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from ripieno.orchestrator.tracking import ChildRun
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.trial_backlog import TrialBacklog
from ripieno.orchestrator.tracking.user_log_upload import UserRecords
from tests.search.test_objective_processes import open_pool
from tests.search.test_search_api import addresses  # noqa: F401
from tests.search.test_search_run import search_spec
from tests.support.digits_runs import StopAfter, make_virtual_opener
from tests.support.tracked_runs import sqlite_uri, until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]

OBJECTIVE = """
import os, sqlite3, time, ripieno

def report(steps, offset=0):
    for step in steps:
        ripieno.report({"loss": offset + 1 / step, "accuracy": step, "broken": float("nan")}, step=step)

def await_curve(key, points):
    query = "SELECT * FROM metrics m JOIN runs USING (run_uuid) JOIN params p USING (run_uuid) "
    query += f"WHERE m.key = '{key}' AND p.key = 'x' AND status = 'RUNNING' AND name = 'trial 0'"
    while len(sqlite3.connect("mlflow.db", timeout=60).execute(query).fetchall()) < points:
        time.sleep(0.1)

def watched(config):
    report([1, 2])
    await_curve("accuracy", 2)
    report([3])

def suggesting(trial):
    watched(trial.suggest_float("x", 0, 1))
    return 1 / 3

def long(config):
    report(range(1, 801))
    return {"loss": 7, "size": 5}

def killed(config):
    if os.path.exists("shown"):
        return report([1, 2, 3], offset=10)
    report([1, 2])
    await_curve("accuracy", 2)
    open("shown", "w").close()
    time.sleep(600)

if __name__ == "__main__":
    watched({})
"""
ENGINE = """
import sys
from ripieno.testing.local_launcher import LocalProcesses
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.search.trial_workers import describe_trial_workers
open_pool = lambda *given: open_remote_pool(*given, LocalProcesses(), describe=describe_trial_workers)
start(Spec.model_validate_json(sys.argv[1]), open_pool=open_pool, name="a")
"""


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("curve_objective.py").write_text(OBJECTIVE)
    return MlflowClient(sqlite_uri(tmp_path))


def make_spec(trial_runs="all", **search):
    search = {
        "metric": "loss",
        "workers": 1,
        "trials": 1,
        "method": "random",
        "space": {"x": {"float": [0, 1]}},
    } | search
    return check_statically(
        {"search": search, "tracking": {"trial_runs": trial_runs}, "times": {"hard_deadline_s": 200}}
    )


def read_trial(client):
    """Return the status and the curves of the only nested run."""
    experiments = [experiment.experiment_id for experiment in client.search_experiments()]
    (run,) = client.search_runs(experiments, "attributes.run_name LIKE 'trial %'")
    histories = {key: client.get_metric_history(run.info.run_id, key) for key in run.data.metrics}
    return run.info.status, {
        key: sorted((point.step, "nan" if isnan(point.value) else point.value) for point in points)
        for key, points in histories.items()
    }


def make_curves(last):
    steps = range(1, last + 1)
    return {
        "loss": [(step, 1 / step) for step in steps],
        "accuracy": [(step, step) for step in steps],
        "broken": [(step, "nan") for step in steps],
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "search",
    [
        pytest.param({"objective": "curve_objective:watched"}, id="function"),
        pytest.param({"objective": "curve_objective:suggesting", "space": {}}, id="optuna", marks=pytest.mark.soak),
        pytest.param({"command": [sys.executable, "curve_objective.py"]}, id="command", marks=pytest.mark.soak),
    ],
)
def test_a_running_trial_finds_its_curves_in_mlflow(client, search):
    assert start(make_spec(**search), open_pool=open_pool).outcome == "done"
    assert read_trial(client) == ("FINISHED", make_curves(3))


@pytest.mark.soak
def test_the_best_trial_has_all_points_and_its_returned_values_also_on_another_server(client, tmp_path):
    outcome = start(make_spec("best", objective="curve_objective:long", trials=2, keep=1), open_pool=open_pool)
    expected = make_curves(800) | {"size": [(801, 5)]}
    expected["loss"].append((801, 7))
    Path("other").mkdir()
    other = sqlite_uri(tmp_path / "other")
    assert sync_tracking(outcome.folder, to=other).complete
    assert read_trial(client) == read_trial(MlflowClient(other)) == ("FINISHED", expected)


@pytest.mark.soak
def test_a_killed_trial_keeps_its_run_and_repeats_no_step(client, tmp_path):
    spec = make_spec(objective="curve_objective:killed")
    with subprocess.Popen([sys.executable, "-c", ENGINE, spec.model_dump_json(exclude_unset=True)]) as engine:
        try:
            until(lambda: Path("shown").exists() or engine.poll() is not None, 200)
        finally:
            engine.kill()
    assert sync_tracking(tmp_path / "runs/a").complete
    assert read_trial(client) == ("KILLED", make_curves(2))
    outcome = resume(tmp_path / "runs/a", open_pool=open_pool)
    expected = make_curves(3)
    expected["loss"][-1] = (3, 10 + 1 / 3)
    assert read_trial(client) == ("FINISHED", expected)
    assert sync_tracking(outcome.folder).complete
    assert read_trial(client) == ("FINISHED", expected)


@pytest.mark.soak
@pytest.mark.parametrize("is_shared", [True, False])
def test_a_tune_trial_has_its_curves_and_one_copy_of_its_checkpoint(client, tmp_path, monkeypatch, is_shared):
    from ripieno import tune
    from ripieno.orchestrator.search.tune.trial_session import TrialSession

    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")  # the trials of a debug run share this process
    monkeypatch.setenv("MLFLOW_TRACKING_URI", client.tracking_uri)
    monkeypatch.setattr(TrialSession, "_is_shared", property(lambda _: is_shared, lambda *_: None), raising=False)
    Path("saved").mkdir()

    def train(config):
        for step in (1, 2, 3):
            Path("saved/weights").write_text(str(step))
            metrics = {"loss": 1 / step, "accuracy": step, "broken": float("nan")}
            tune.report(metrics, checkpoint=tune.Checkpoint.from_directory("saved"))

    keep_one = tune.CheckpointConfig(num_to_keep=1)
    tune.run(train, metric="loss", mode="min", storage_path=str(tmp_path / "tune"), checkpoint_config=keep_one)
    assert read_trial(client) == ("FINISHED", make_curves(3))
    stored = {file.parent.name: (file.stat().st_ino, file.read_text()) for file in Path("tune").rglob("weights")}
    assert {*stored.values()} == {(stored["checkpoint_000002"][0], "3")}


def list_trial_runs(client, condition=""):
    experiments = [experiment.experiment_id for experiment in client.search_experiments()]
    runs = client.search_runs(experiments, f"attributes.run_name LIKE 'trial %' {condition}")
    return sorted(runs, key=lambda run: run.info.run_name)


@pytest.mark.soak
@pytest.mark.parametrize("method", ["asha", "pbt"])
def test_each_trial_of_a_task_has_one_run_with_live_curves(client, tmp_path, monkeypatch, method):
    class StopWhenShown(StopAfter):
        def observe(self, batch, actions):
            if any(done.work.kind == "trial" for done in actions.completed):
                super().observe(batch, actions)
            if self():
                until(lambda: list_trial_runs(client, "AND metrics.validation_loss > 0 AND status = 'RUNNING'"), 100)

    monkeypatch.setattr("ripieno.orchestrator.tracking.mlflow_tracker.HAND_OVER_S", 0)
    options = {"trials": 4, "workers": 2, "keep": 1, "epochs": 2, "validate_every": 0.1}
    given = search_spec(tmp_path / "runs", method, **options).model_dump(mode="json", exclude_unset=True)
    spec = check_statically({**given, "tracking": {"trial_runs": "all", "uri": client.tracking_uri}})
    stop = StopWhenShown(2)
    folder = start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop).folder
    assert {run.info.status for run in list_trial_runs(client)} == {"KILLED"}
    assert resume(folder, open_pool=make_virtual_opener()).outcome == "done"
    assert sync_tracking(folder).complete
    rows = read_stored_trials(RunFolder(folder)).table.to_pylist()
    for row, run in zip(rows, list_trial_runs(client), strict=True):
        history = client.get_metric_history(run.info.run_id, f"validation_{spec.search.metric}")
        values = [point["value"] for point in row["points"]]
        if row["rank"] and values[-1] != row["value"]:
            values.append(row["value"])
        assert sorted((point.step, point.value) for point in history) == [*enumerate(values, start=1)]
        assert {"validation_loss", "validation_accuracy", "epochs"} <= run.data.metrics.keys()
        assert (run.info.status, run.data.tags["ripieno.status"]) == ("FINISHED", row["status"])
        assert float(run.data.params["optimizer.lr"]) == row["config.optimizer.lr"]
        assert len(client.get_run(run.info.run_id).outputs.model_outputs) == bool(row["rank"])


@pytest.mark.soak
def test_a_backlog_leaves_no_ended_trial_marked_as_killed(client, tmp_path):
    run = MlflowRun(client, client.create_run("0").info.run_id)
    tags = {"mlflow.parentRunId": run.run_id, "ripieno.child": "trial-0"}
    client.set_terminated(client.create_run("0", tags=tags, run_name="trial 0").info.run_id, "KILLED")
    backlog = TrialBacklog(UserRecords(run, tmp_path), [], 0)
    backlog.add(ChildRun(f"trial-{n}", f"trial {n}", {}, [("loss", 2.0, 1)]) for n in (0, 1))
    backlog.send_begun()
    assert (len(backlog), read_trial(client)) == (1, ("FINISHED", {"loss": [(1, 2.0)]}))
