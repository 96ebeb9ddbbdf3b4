"""The exports of a search's models share the work that does not depend on the weights, and each has its own outputs."""

from pathlib import Path

import mlflow.pyfunc
import pytest
import torch
from mlflow.entities import LoggedModel
from msgspec.structs import replace
from torch import nn
from torch.utils.data import TensorDataset, default_collate

from ripieno import Task
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import get_model_files
from ripieno.orchestrator.runtime.workers.model_loading import load_trained_model
from ripieno.orchestrator.tracking import flavor_selection
from ripieno.trainers.weights.model_description import read_description
from tests.support.model_routes import TRAIN, run

pytestmark = pytest.mark.integration

TRIALS = 3
RATES = {"optimizer.lr": {"choice": [0.01, 0.03, 0.1]}}


class Collating(Task):
    def model(self, width=4):
        return nn.Sequential(nn.Linear(3, width), nn.Tanh(), nn.Linear(width, 3))

    def data(self, split):
        inputs = torch.randn(24, 3, generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(inputs, inputs.argmax(1))

    def collate(self, samples):
        return default_collate(samples)


class Folded(nn.Linear):
    """It keeps a number from its weights for evaluation."""

    def train(self, mode=True):
        self.shift = 0.0 if mode else float(self.bias.detach().sum())
        return super().train(mode)

    def forward(self, inputs):
        return super().forward(inputs) + self.shift


class Folding(Collating):
    def model(self):
        return Folded(3, 3).train()


def count_calls(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **kwargs: calls.append(1) or function(*args, **kwargs))
    return calls


def search(task, space):
    """Return the files of the final model and of each trial's."""
    section = {**TRAIN, "epochs": 1, "trials": TRIALS, "method": "grid", "confirm": None, "space": space}
    stored = read_run(run(task, search=section).folder)
    final, kept = get_model_files(stored.spec, stored.files), sorted(stored.files.models.glob("*.safetensors"))
    assert len(kept) == TRIALS
    return [final, *(replace(final, weights=file, arguments=read_description(file).arguments) for file in kept)]


def export_all(models):
    folders = [Path(f"logged-{number}").absolute() for number in range(len(models))]
    for files, folder in zip(models, folders, strict=True):
        flavor_selection.write_flavor(files, (), folder, LoggedModel("0", "m-1", "model", folder.as_uri(), 0, 0))
    return folders


def load_plainly(files):
    return load_trained_model(files.task, files.arguments, files.weights, ())[1]


@pytest.mark.parametrize("name", ["Films", "FilmsAdapter", "SpeechAdapter"])
@torch.no_grad()
def test_a_text_models_tokenizer_is_loaded_once_and_one_export_is_checked(tmp_path, monkeypatch, name):
    from tests.support.huggingface_tasks import checkpoints

    monkeypatch.chdir(tmp_path)
    checkpoints(Path())
    with torch.enable_grad():
        models = search(f"tests.support.huggingface_tasks:{name}", RATES)
    tasks = count_calls(monkeypatch, flavor_selection, "load_trained_model")
    checks = count_calls(monkeypatch, mlflow.pyfunc, "load_model")
    folders = export_all(models)
    assert (len(tasks), len(checks)) == (1, 1)
    ids = torch.arange(5, 11)[None]
    expected = [load_plainly(files)(input_ids=ids).logits for files in models]
    assert not torch.allclose(expected[1], expected[2], atol=1e-4)
    for folder, logits in zip(folders, expected, strict=True):
        model = mlflow.pyfunc.load_model(str(folder)).get_raw_model().model
        torch.testing.assert_close(model(input_ids=ids).logits, logits, rtol=0, atol=1e-5)


@pytest.mark.parametrize("space", [RATES, {"model.width": {"choice": [2, 5, 7]}}], ids=["rates", "widths"])
def test_data_is_loaded_and_a_model_is_traced_once_for_each_architecture(tmp_path, monkeypatch, space):
    monkeypatch.chdir(tmp_path)
    models = search(f"{__name__}:Collating", space)
    loads = count_calls(monkeypatch, flavor_selection, "_collect_calls")
    traces = count_calls(monkeypatch, torch.export, "export")
    folders = export_all(models)
    assert len(loads) == len(traces) == (1 if space is RATES else TRIALS)
    require_own_outputs(models, folders)


def test_a_constant_that_follows_the_weights_is_traced_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    models = search(f"{__name__}:Folding", RATES)
    require_own_outputs(models, export_all(models))


def require_own_outputs(models, folders):
    inputs = torch.linspace(-1, 1, 15).view(5, 3)
    for files, folder in zip(models, folders, strict=True):
        found = mlflow.pyfunc.load_model(str(folder)).predict(inputs.numpy())
        torch.testing.assert_close(torch.as_tensor(found), load_plainly(files)(inputs).detach())
