"""A submitted search is read, steered, merged and killed while it runs. Its result, replay and MLflow agree."""

import json
import os
import signal
from pathlib import Path

import pytest
from mlflow import MlflowClient

import ripieno
from ripieno.errors import OrderRefused
from ripieno.orchestrator.controller.engine_processes import stop_local_engines
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.records.run_status import read_status
from tests.support.forked_command import Command, start_command
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e
PATIENCE_S = 300

OBJECTIVE = """
import time
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

import ripieno

SIGNALS = Path({signals!r})

def train(config):
    trial = ripieno.get_trial()
    (SIGNALS / f"started-{{trial.number}}").touch()
    while trial.number in (3, 40, 41, 100, 101) and not (SIGNALS / f"go-{{trial.number}}").exists():
        time.sleep(0.05)
    saved = trial.folder / "saved"
    saved.mkdir(exist_ok=True)
    save_file({{"weight": np.full((1, 1), config["x"], "float32")}}, saved / "model.safetensors")
    ripieno.report({{"loss": 9, "size": 1}})
    ripieno.report({{"loss": abs(config["x"] - 2), "size": 2}}, checkpoint=saved)
"""
TASK = """
import torch

import ripieno

class Line(ripieno.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self, split):
        inputs = torch.linspace(-1, 1, 16)[:, None]
        return torch.utils.data.TensorDataset(inputs, 2 * inputs)

    def loss(self, model, batch):
        return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
"""
SEARCH = {"objective": "steered_objective:train", "method": "random", "metric": "loss", "trials": 1000, "workers": 2}


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("steered_objective.py").write_text(OBJECTIVE.format(signals=str(tmp_path)))
    Path("steered_task.py").write_text(TASK)
    log = tmp_path / "controller.log"
    with Command("tests.support.forked_controller:main", json.dumps(["--local"]), output=log, folder=tmp_path):
        wait_until(Path("runs/controller/access.json").exists, PATIENCE_S)
        try:
            yield ripieno.Client()
        finally:
            stop_local_engines(Queue(tmp_path / "runs"))


def call(*words):
    with start_command(*words, output=Path("output").absolute(), folder=Path.cwd()) as process:
        assert process.wait(PATIENCE_S) == 0, process.read_output()
        return process.read_output()


def submit(name, **spec):
    resources = {"per_worker": {"cpu": 0.25}}
    Path("spec.json").write_text(json.dumps({**spec, "resources": resources}))
    call("submit", "spec.json", "--name", name, "--detach")


def await_trials(*numbers):
    wait_until(lambda: all(Path(f"started-{number}").exists() for number in numbers), PATIENCE_S)


@pytest.mark.timeout(900)
def test_a_search_of_1000_trials_is_steered_merged_killed_and_finished_at_100(client):
    from safetensors.numpy import load_file

    submit("guided", search={**SEARCH, "space": {"x": {"float": [0, 4]}}}, tracking={"trial_runs": "all"})
    await_trials(3, 40)
    client.admit("ben").write(Path("ben.json"))
    with pytest.raises(OrderRefused, match="permission denied"):
        ripieno.steer("guided", finish=True, access="ben.json")
    ripieno.steer("guided", stop_trial=3, access="runs/controller/access.json")
    await_trials(41)

    so_far = ripieno.SearchResult.load("guided", so_far=True).trials.to_pylist()
    best_three = sorted((row["config.x"] for row in so_far if row["status"] == "done"), key=lambda x: abs(x - 2))[:3]
    merge = {"workers": 1, "sources": ["search:guided/top:3"], "so_far": True, "method": "uniform"}
    submit("early", task="steered_task:Line", merge=merge, tracking={"enabled": False})
    assert client.wait("early").status == "done", client.read_end("early", 4000)
    assert load_file("runs/early/model.safetensors")["weight"].item() == pytest.approx(sum(best_three) / 3)

    assert "trial 42" in call("steer", "guided", "--add", "{x: 2.0}")
    os.kill(read_status(Path("runs/guided")).engine.pid, signal.SIGKILL)
    Path("go-40").touch()
    Path("go-41").touch()
    await_trials(100, 101)
    call("steer", "guided", "--finish")
    assert client.wait("guided").status == "done", client.read_end("guided", 4000)

    result = ripieno.SearchResult.load("guided")
    rows = result.trials.to_pylist()
    assert [row["status"] for row in rows] == ["stopped" if n in (3, 100, 101) else "done" for n in range(102)]
    assert [row["trial"] for row in rows if row["config.x"] == 2] == [42]
    assert (result.best_config, result.best_value) == ({"x": 2.0}, 0.0)
    assert ripieno.replay("guided").same

    mlflow = MlflowClient(result.outcome.tracking_uri)
    parent = mlflow.get_run(result.outcome.mlflow_run_id)
    assert (parent.data.metrics["best_loss"], parent.data.tags["ripieno.chosen_trial"]) == (0.0, "42")
    assert len(parent.data.tags["ripieno.orders"].splitlines()) == 3
    children = mlflow.search_runs([parent.info.experiment_id], f"tags.mlflow.parentRunId = '{parent.info.run_id}'")
    children.sort(key=lambda child: int(child.info.run_name.split()[-1]))
    logged = [(child.data.tags["ripieno.status"], child.data.metrics.get("loss")) for child in children]
    assert logged == [(row["status"], row["value"]) for row in rows]
    assert {child.info.status for child in children} == {"FINISHED"}
    for child in children[4:100]:
        assert [point.value for point in mlflow.get_metric_history(child.info.run_id, "size")] == [1, 2]
