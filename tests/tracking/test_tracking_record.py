"""MLflow alone says which data and settings made a model, and why a run failed."""

import hashlib
import json
import shutil
import sys
from functools import partial
from pathlib import Path

import mlflow
import pytest
import torch
from mlflow import MlflowClient
from safetensors.torch import load_file

from ripieno._shared.run_logging import log_to
from ripieno.cluster.text_sanitizing import SECRETS_ENV
from ripieno.orchestrator.engine.storage.user_logged_data import UserLog
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.dataset_comparison import compare_datasets
from ripieno.orchestrator.tracking.mlflow_queries import fetch_model
from tests.support.digits_runs import open_inline_pool
from tests.support.forked_command import start_command
from tests.support.mlflow_server import MlflowServer
from tests.support.recorded_task import BROKEN_WIDTH, Signs, write_files
from tests.support.tracked_runs import only_run, sqlite_uri, until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("forked_writers")]

TRAIN = {"workers": 1, "epochs": 1, "batch_size": 20, "optimizer": {"name": "sgd", "lr": 0.125}}
SEARCH = {"workers": 1, "method": "grid", "epochs": 1, "keep": 1, "confirm": None}


@pytest.fixture(autouse=True)
def client(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files()
    mlflow.set_tracking_uri(sqlite_uri(tmp_path))
    yield MlflowClient()
    mlflow.set_tracking_uri(None)


def make_spec(**keys):
    return Spec.model_validate({"task": "tests.support.recorded_task:Signs", "state": f"{Path.cwd()}/runs", **keys})


def run(observers=(), **keys):
    return start(make_spec(**keys), open_pool=open_inline_pool, name="a", observers=observers)


def get_model(client, run_id):
    (output,) = client.get_run(run_id).outputs.model_outputs
    return client.get_logged_model(output.model_id)


def get_datasets(client, outcome):
    return {used.dataset.name: used.dataset for used in client.get_run(outcome.mlflow_run_id).inputs.dataset_inputs}


def assert_loads(uri, outcome):
    weights = load_file(outcome.model_file)
    model = Signs().model(len(weights["0.bias"]))
    model.load_state_dict(weights)
    x = torch.linspace(-1, 1, 3)[:, None]
    torch.testing.assert_close(mlflow.pytorch.load_model(uri)(x), model(x))


def test_the_model_of_a_search_has_its_data_and_the_winners_settings(client):
    space = {"model.width": {"choice": [5, BROKEN_WIDTH, 7]}, "optimizer.lr": {"choice": [0.25]}}
    outcome = run(search={**SEARCH, "space": space})
    found, model = client.get_run(outcome.mlflow_run_id), get_model(client, outcome.mlflow_run_id)
    width = str(len(load_file(outcome.model_file)["0.bias"]))
    assert model.params["model.width"] == model.params["search.model.width"] == width
    assert model.params["optimizer.lr"] == model.params["search.optimizer.lr"] == "0.25"
    assert found.data.params["optimizer.lr"] == "0.25"
    assert found.data.params.keys() - model.params.keys() == {"search.model"}
    assert model.name == "Signs-a"
    assert_loads(f"runs:/{outcome.mlflow_run_id}/model", outcome)

    datasets = get_datasets(client, outcome)
    for split in ("train", "validation", "test"):
        expected = {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in Path().glob(f"{split}*.csv")}
        files = json.loads(datasets[f"Signs.{split}"].profile)["files"]
        assert {file["name"]: file["sha256"] for file in files} == expected
        assert all(name in model.tags[f"ripieno.data.{split}"] for name in expected)
    linked = {metric.key: (metric.dataset_name, metric.dataset_digest) for metric in model.metrics}
    assert linked["test_accuracy"] == ("Signs.test", datasets["Signs.test"].digest)
    assert ["are the same" in text for text in compare_datasets(found.inputs.dataset_inputs, Signs())] == [True] * 3

    nested = client.search_runs([found.info.experiment_id], f"tags.mlflow.parentRunId = '{found.info.run_id}'")
    trials = {trial.info.status: trial for trial in nested}
    kept = get_model(client, trials["FINISHED"].info.run_id)
    assert kept.name == f"Signs-a-trial-{model.params['chosen.trial']}"
    assert kept.params["model.width"] == width
    assert "Signs.validation" in {metric.dataset_name for metric in kept.metrics}
    for cause in (trials["FAILED"].data.tags["ripieno.cause"], found.data.tags["ripieno.failed_trials"]):
        assert "no route to https://localhost/" in cause

    Path("test.csv").write_text("x,y\n1,0\n2,0\n")
    assert sync_tracking(outcome.folder).complete
    assert client.get_run(outcome.mlflow_run_id).inputs == found.inputs


@pytest.mark.soak
def test_files_that_change_or_vanish_during_the_run_have_no_digest(client):
    class Editor:
        def observe(self, batch, actions):
            if any("test_accuracy" in row.metrics for row in actions.rows):
                Path("train-1.csv").unlink()
                for name in ("validation.csv", "test.csv"):
                    Path(name).write_text(Path(name).read_text().replace(",1", ",0"))

    with log_to(partial(UserLog(Path("runs/a")).add, "worker")):
        outcome = run([Editor()], train=TRAIN)
    datasets = get_datasets(client, outcome).values()
    assert [dataset.digest.partition("-")[0] for dataset in datasets] == ["unknown"] * 3
    files = [file for dataset in datasets for file in json.loads(dataset.profile)["files"]]
    problems = {file["name"]: file["problem"] for file in files if "sha256" not in file}
    assert problems == {"train-1.csv": "missing", "validation.csv": "changed", "test.csv": "changed"}
    assert "train-1.csv" in dict(outcome.rows)["in MLflow"]


def test_a_failure_is_explained_without_secrets_until_a_resume_succeeds(client, monkeypatch):
    monkeypatch.setenv(SECRETS_ENV, "TEAM_KEY")
    monkeypatch.setenv("TEAM_KEY", "hunter3")
    shutil.copy("mlflow.db", "other.db")
    Path("broken").touch()

    class Printer:
        def observe(self, batch, actions):
            Path("runs/a/output.log").write_text("early\n" * 100_000 + "last words hunter3\n")

    outcome = run([Printer()], train=TRAIN)
    other = f"sqlite:///{Path.cwd()}/other.db"
    copy = MlflowClient(other).get_run(sync_tracking(outcome.folder, other).mlflow_run_id)
    for tags in (client.get_run(outcome.mlflow_run_id).data.tags, copy.data.tags):
        assert "no route" in tags["ripieno.cause"]
        assert "recorded_task.py" in tags["ripieno.failure"]
        assert "last words" in tags["ripieno.log_tail"]
        assert "hunter" not in str(tags)
    Path("broken").unlink()
    assert resume(outcome.folder, open_pool=open_inline_pool).outcome == "done"
    data = client.get_run(outcome.mlflow_run_id).data
    assert not data.tags.keys() & {"ripieno.cause", "ripieno.failure", "ripieno.log_tail"}
    assert data.params["optimizer.lr"] == "0.125"


@pytest.mark.soak
def test_a_failed_command_has_its_exit_code_and_output(client):
    command = {"args": [sys.executable, "-c", "print('last words'); exit(7)"], "workers": 1, "retries": 0}
    Path("spec.json").write_text(json.dumps({"command": command}))
    with start_command("run", "spec.json", output=Path.cwd() / "out", folder=Path.cwd()) as process:
        assert process.wait(150), process.read_output()
    tags = only_run(client, "ripieno").data.tags
    assert "code 7" in tags["ripieno.cause"]
    assert "last words" in tags["ripieno.log_tail"]


@pytest.mark.soak
@pytest.mark.parametrize("verb", ["train", "merge"])
def test_the_model_of_a_chain_has_the_settings_of_its_stage(client, verb):
    then = {"train": TRAIN} if verb == "train" else {"merge": {"workers": 1, "method": "uniform"}}
    spec = make_spec(search={**SEARCH, "keep": 2, "space": {"optimizer.lr": {"choice": [0.25, 0.5]}}}, then=[then])
    outcome = run_chain(
        spec,
        name="a",
        do=lambda stage, name, parent: start(stage, open_pool=open_inline_pool, name=name, parent=parent),
    )
    model = get_model(client, outcome.mlflow_run_id)
    assert model.params.get("optimizer.lr") == ("0.125" if verb == "train" else None)
    assert ("uniform" in model.params.get("chosen.method", "")) is (verb == "merge")
    assert model.params["search.optimizer.lr"] in ("0.25", "0.5")
    assert "Signs.test" in {metric.dataset_name for metric in model.metrics}
    names = [other.name for other in client.search_logged_models([model.experiment_id])]
    assert len(set(names)) == len(names) == 5


@pytest.mark.soak
@pytest.mark.parametrize(
    "keys",
    [
        {"federate": {"workers": 1, "clients": 2, "rounds": 1, "local": {"optimizer": TRAIN["optimizer"]}}},
        {
            "federate": {"workers": 1, "clients": 2, "rounds": 1},
            "search": {"method": "grid", "space": {"federate.local.optimizer.lr": {"choice": [0.125]}}},
        },
        {"merge": {"workers": 1, "method": "uniform", "parents": {"count": 2, "optimizer": TRAIN["optimizer"]}}},
    ],
)
def test_the_learning_rate_has_one_name(client, keys):
    run_id = run(**keys).mlflow_run_id
    assert client.get_run(run_id).data.params["optimizer.lr"] == "0.125"
    assert get_model(client, run_id).params["optimizer.lr"] == "0.125"


@pytest.mark.soak
def test_a_server_without_logged_models_registers_a_run_artifact(tmp_path, request):
    (tmp_path / "server").mkdir()
    server = MlflowServer(tmp_path / "server", logged_models=False)
    server.start()
    request.addfinalizer(server.stop)
    until(server.healthy, 120)
    outcome = run(train={**TRAIN, "registered_as": "signs@best"}, tracking={"uri": server.uri})
    assert outcome.outcome == "done", outcome.reason
    assert sync_tracking(outcome.folder).complete
    mlflow.set_tracking_uri(server.uri)
    assert len(MlflowClient().search_model_versions()) == 1
    assert len(get_datasets(MlflowClient(), outcome)) == 3
    assert_loads("models:/signs@best", outcome)
    assert_loads(f"runs:/{outcome.mlflow_run_id}/model", outcome)
    fetch_model(server.uri, outcome.mlflow_run_id, str(tmp_path / "fetched"))
    assert Path("fetched").read_bytes() == outcome.model_file.read_bytes()
