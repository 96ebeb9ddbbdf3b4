"""A search from Python is tracked where its script is, with one nested run for each trial."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import PYTHON_RUN, Call
from ripieno.orchestrator.runs.location.mlflow_settings import ENCLOSING_RUN_VARIABLE
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from tests.search.test_command_search_libraries import read_table
from tests.search.test_objective_processes import open_pool
from tests.support.forked_command import start_command
from tests.support.mlflow_server import MlflowServer
from tests.support.tracked_runs import sqlite_uri
from tests.tracking.test_tracking_nested_runs import nested

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]

OBJECTIVE = """
import os, sqlite3, time, ripieno

def train(config):
    if config["x"] == 2:
        raise ValueError("two")
    for step in range(1, 10):
        ripieno.report({"loss": config["x"] + 1 / step}, step=step)

def await_earlier_trials(config):
    ended = "SELECT * FROM runs WHERE name LIKE 'trial %' AND end_time IS NOT NULL"
    while len(sqlite3.connect("mlflow.db").execute(ended).fetchall()) < ripieno.get_trial().number:
        time.sleep(0.05)
    train(config)
"""
SCRIPT = """
import sys, ripieno
ripieno.search(lambda config: config["x"], {"x": ripieno.Float(0, 1)}, metric="loss", trials=12)
assert "torch" not in sys.modules
"""


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tracked_objective.py").write_text(OBJECTIVE)
    return MlflowClient(sqlite_uri(tmp_path))


def make_spec(function="train", tracking=None, **options):
    section = {"objective": f"tracked_objective:{function}", "metric": "loss", "workers": 1, "keep": 1}
    section |= {"space": {"x": {"float": [0, 1]}}, "method": "random", **options}
    return check_statically({"search": section, "tracking": tracking or {}, "times": {"hard_deadline_s": 100}})


def assert_has_every_trial(client, outcome):
    runs = nested(client, outcome.mlflow_run_id)
    rows = sorted(read_table(outcome), key=lambda row: str(row["trial"]))
    for run, row in zip(runs, rows, strict=True):
        assert run.info.status == ("FAILED" if row["status"] == "failed" else "FINISHED")
        assert run.data.tags["ripieno.status"] == row["status"]
        assert run.data.tags.get("ripieno.cause", "") == (row["cause"] or "")
        assert float(run.data.params["x"]) == row["config.x"]
        assert run.data.metrics.get("loss") == row["value"]
        assert len(client.get_metric_history(run.info.run_id, "loss")) == len(row["points"])


def test_each_trial_is_a_nested_run_while_the_search_continues(client):
    spec = make_spec("await_earlier_trials", method="grid", space={"x": {"choice": [1, 2, 3]}})
    outcome = start(spec, open_pool=open_pool)
    assert sorted(row["status"] for row in read_table(outcome)) == ["done", "done", "failed"]
    assert_has_every_trial(client, outcome)
    assert "two" in client.get_run(outcome.mlflow_run_id).data.tags["ripieno.failed_trials"]


@pytest.mark.soak
def test_a_trial_that_is_paused_and_continued_has_one_run_also_after_a_sync(client):
    spec = make_spec("await_earlier_trials", method="successive_halving", trials=9, epochs=9)
    outcome = start(spec, open_pool=open_pool)
    assert {row["status"] for row in read_table(outcome)} == {"done", "stopped"}
    assert_has_every_trial(client, outcome)
    assert sync_tracking(outcome.folder).complete
    assert_has_every_trial(client, outcome)


@pytest.mark.soak
@pytest.mark.parametrize("is_chosen", [False, True])
def test_only_the_default_database_leaves_a_backlog_to_a_sync(client, is_chosen):
    tracking = {"uri": client.tracking_uri} if is_chosen else {}
    outcome = start(make_spec(tracking=tracking, trials=300, reuse_processes=True), open_pool=open_pool)
    if "not recorded" in dict(outcome.rows):
        assert not is_chosen
        assert sync_tracking(outcome.folder).complete
    assert_has_every_trial(client, outcome)


@pytest.mark.soak
@pytest.mark.parametrize(("choice", "count"), [("best", 1), ("none", 0)])
def test_trial_runs_can_be_turned_off(client, choice, count):
    outcome = start(make_spec(tracking={"trial_runs": choice, "tags": {"team": "a"}}, trials=3), open_pool=open_pool)
    assert len(nested(client, outcome.mlflow_run_id)) == count
    assert client.get_run(outcome.mlflow_run_id).data.tags["team"] == "a"


@pytest.mark.soak
def test_a_commands_search_is_nested_under_its_run(client, tmp_path):
    Path("script.py").write_text(SCRIPT)
    words = ("run", "--set", "tracking.experiment=team", "--", sys.executable, "script.py")
    with start_command(*words, output=tmp_path / "said", folder=tmp_path) as command:
        assert command.wait(250) == 0, command.read_output()
    outer, search, *trials = client.search_runs(
        [client.get_experiment_by_name("team").experiment_id], order_by=["start_time", "end_time DESC"]
    )
    assert search.data.tags["mlflow.parentRunId"] == outer.info.run_id
    assert [trial.data.tags["mlflow.parentRunId"] for trial in trials] == [search.info.run_id] * 12


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, ("http://127.0.0.1:1", "team", "outer")),
        ({"experiment": "mine"}, ("http://127.0.0.1:1", "mine", "outer")),
        ({"uri": "http://127.0.0.1:2"}, ("http://127.0.0.1:2", "ripieno", None)),
    ],
)
def test_a_run_inside_a_command_follows_it_unless_its_spec_chooses(monkeypatch, given, expected):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "http://127.0.0.1:1")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "team")
    monkeypatch.setenv(ENCLOSING_RUN_VARIABLE, "outer http://127.0.0.1:1")
    tracking = choose_location(Call(PYTHON_RUN), make_spec(tracking=given)).tracking
    assert tuple(tracking[key].value for key in ("uri", "experiment", "parent_run_id")) == expected


@pytest.mark.soak
def test_a_scripts_calls_choose_the_server_experiment_and_parent(client):
    script = """
import json, mlflow
from ripieno.orchestrator.runs.location.entry_points import PYTHON_TUNE, Call
from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
def find_script_tracking():
    return locate_spec(Call(PYTHON_TUNE), {})[0].data["tracking"]
mlflow.set_tracking_uri("sqlite:///mlflow.db")
mlflow.set_experiment("called")
print(json.dumps([find_script_tracking(), mlflow.start_run().info.run_id, find_script_tracking()]))
"""
    environment = {**os.environ, "MLFLOW_EXPERIMENT_NAME": "exported"}
    before, run_id, after = json.loads(subprocess.check_output([sys.executable, "-c", script], env=environment))
    assert before == {"uri": client.tracking_uri, "experiment": "called"}
    assert after == {**before, "parent_run_id": run_id}


@pytest.mark.soak
def test_trials_that_end_during_an_outage_reach_the_server_later(client, tmp_path):
    (tmp_path / "server").mkdir()
    server = MlflowServer(tmp_path / "server")

    class StartServer:
        def observe(self, batch, actions):
            if any(row.metrics["trials"] == 150 for row in actions.rows):
                server.start()

    try:
        spec = make_spec(tracking={"uri": server.uri}, trials=150)
        outcome = start(spec, open_pool=open_pool, observers=[StartServer()])
        assert_has_every_trial(MlflowClient(server.uri), outcome)
    finally:
        server.stop()
