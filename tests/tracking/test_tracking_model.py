"""The final model in MLflow is the trained one, however it is loaded."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import mlflow
import pytest
import torch
from mlflow import MlflowClient
from mlflow.entities import LoggedModelStatus, Run
from safetensors.torch import load_file, save_model
from torch import Tensor, nn
from torch.utils.data import Dataset

from ripieno.orchestrator.tracking import Destination, FinalRecord, ModelFiles, Tracker, TrackingReport
from ripieno.trainers import Split, Task, build_model
from ripieno.trainers.models.reserved_kwarg_names import MEMBERS
from ripieno.trainers.tasks.example_model_inputs import Call, save_call
from tests.support.tracked_runs import only_run, sqlite_uri, started, track, training

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]

PATIENCE_S = 100.0  # MLflow's and PyTorch's first starts are slow on a busy machine
TASK = "tests.tracking.test_tracking_model:Digits"


class Tied(nn.Module):
    """Has tied weights, BatchNorm and dropout, which a weights file can get wrong."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.first = nn.Linear(width, width, bias=False)
        self.norm = nn.BatchNorm1d(width)
        self.drop = nn.Dropout(0.5)
        self.second = nn.Linear(width, width, bias=False)
        self.second.weight = self.first.weight

    def forward(self, x: Tensor) -> Tensor:
        hidden: Tensor = self.second(self.drop(torch.relu(self.norm(self.first(x)))))
        return hidden


class Unexportable(Tied):
    """Has data-dependent control flow."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) if float(x.sum()) > 0 else x


class Digits(Task):
    def model(self, width: int = 4, exportable: bool = True) -> nn.Module:
        return Tied(width) if exportable else Unexportable(width)

    def data(self, split: Split) -> Dataset[Any]:
        raise NotImplementedError


def trained(folder: Path, **arguments: Any) -> tuple[nn.Module, ModelFiles]:
    """A model that is unlike any new one, as `run` leaves it behind."""
    torch.manual_seed(1)
    model = Digits().model(**arguments)
    model(torch.randn(64, arguments["width"]))  # moves the statistics of its batch norm
    files = ModelFiles(folder / "model.safetensors", TASK, arguments, folder / "example.safetensors")
    save_model(model, str(files.weights))
    save_call(Call((torch.randn(2, arguments["width"]),), {}), files.example)
    return model.eval(), files


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All tests of this file use one database, whose making takes seconds."""
    return tmp_path_factory.mktemp("state")


@pytest.fixture
def folder(state: Path, request: pytest.FixtureRequest) -> Path:
    folder = state / "runs" / str(request.node.name)
    folder.mkdir(parents=True)
    return folder


def record(folder: Path, files: ModelFiles, experiment: str) -> tuple[TrackingReport, Run, MlflowClient]:
    """A run with this model."""
    destination = Destination(sqlite_uri(folder.parent.parent), experiment)
    tracker = Tracker.start(started(), folder, destination)
    history = training(seed=1, faulty=False)
    track(tracker, history)
    rows = [(batch.now_s, row) for batch, actions in history for row in actions.rows]
    metrics = {name: value for _, row in rows for name, value in row.metrics.items() if name.endswith("accuracy")}
    measured = {name: (now_s, row.step) for now_s, row in rows for name in row.metrics}
    assert metrics.keys() == {"validation_accuracy", "test_accuracy"}
    report = tracker.finish(FinalRecord("done", metrics, files, measured=measured), PATIENCE_S)
    client = MlflowClient(destination.uri)
    return report, only_run(client, experiment), client


def test_the_model_gives_the_same_outputs_from_mlflow_and_from_safetensors(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, files = trained(folder, width=6)
    first, *_ = record(folder, files, "experiment")
    report, run, client = record(folder, files, "experiment")  # once more, which changes nothing
    assert first.complete, first.message
    assert report == first

    (logged,) = client.search_logged_models([run.info.experiment_id])
    assert logged.status == LoggedModelStatus.READY
    assert logged.source_run_id == run.info.run_id
    assert [output.model_id for output in run.outputs.model_outputs] == [logged.model_id]
    linked = {metric.key: metric.value for metric in logged.metrics}
    assert linked == {name: run.data.metrics[name] for name in ("validation_accuracy", "test_accuracy")}
    assert len(client.get_metric_history(run.info.run_id, "test_accuracy")) == 1

    artifacts = {file.path for file in client.list_logged_model_artifacts(logged.model_id)}
    assert {"MLmodel", "model.safetensors", "requirements.txt"} <= artifacts
    place = Path(logged.artifact_location.removeprefix("file://"))
    kept = load_file(place / "model.safetensors")
    assert all(torch.equal(tensor, model.state_dict()[name]) for name, tensor in kept.items())
    assert "+" not in (place / "requirements.txt").read_text()  # local builds cannot be installed elsewhere

    monkeypatch.setenv("MLFLOW_ALLOW_PICKLE_DESERIALIZATION", "false")
    mlflow.set_tracking_uri(sqlite_uri(folder.parent.parent))
    opened = mlflow.pytorch.load_model(f"models:/{logged.model_id}")
    for rows in (1, 3, 8):
        x = torch.randn(rows, 6)
        torch.testing.assert_close(opened(x), model(x))


def test_a_model_that_cannot_be_exported_is_kept_as_safetensors(folder: Path) -> None:
    _, files = trained(folder, width=4, exportable=False)
    report, run, client = record(folder, files, "another")
    assert report.complete
    assert "safetensors" in report.remark
    (logged,) = client.search_logged_models([run.info.experiment_id])
    assert logged.status == LoggedModelStatus.READY
    assert [file.path for file in client.list_logged_model_artifacts(logged.model_id)] == ["model.safetensors"]


def test_an_ensemble_loads_from_mlflow_with_the_same_outputs(folder: Path) -> None:
    arguments = {MEMBERS: [{"width": 4}, {"width": 4, "exportable": True}]}
    model = build_model(Digits(), arguments)
    model(torch.randn(64, 4))
    _, files = trained(folder, width=4)
    files = ModelFiles(files.weights, TASK, arguments, files.example)
    save_model(model.eval(), str(files.weights))
    report, run, client = record(folder, files, "ensemble")
    assert report.complete, report.message
    (logged,) = client.search_logged_models([run.info.experiment_id])
    mlflow.set_tracking_uri(sqlite_uri(folder.parent.parent))
    x = torch.randn(3, 4)
    torch.testing.assert_close(mlflow.pytorch.load_model(f"models:/{logged.model_id}")(x), model(x))
