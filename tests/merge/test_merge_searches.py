"""Merges of the trials of functions, Tune trainables and commands, compared with plain PyTorch. Runs are debug runs."""

import io
import json
import pickle
import subprocess
import sys
import threading
from enum import Enum
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

import mlflow
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, SubsetRandomSampler, TensorDataset

import ripieno
from ripieno import tune
from ripieno.errors import BadInput, SpecInvalid
from ripieno.orchestrator.engine.storage.user_code_archive import pack_code
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.run_deletion import delete_local_runs
from tests.support.tracked_runs import sqlite_uri

pytestmark = pytest.mark.integration

INPUTS = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(INPUTS, INPUTS[:, :3].argmax(1))
EQUAL = {"ensemble": {"weights": "equal"}}
UNTRACKED = {"tracking": {"enabled": False}}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")  # the trials of a debug run share a process
    monkeypatch.setattr("ripieno._api.searching.run", partial(ripieno.run, debug=True))
    monkeypatch.setattr("ripieno._api.merge_function.run", run_checked)


def run_checked(spec, ray_address=None):
    check(spec)  # a debug run skips the checks of the task
    return ripieno.run(spec, debug=True)


def build(width, activation=nn.ReLU, classes=3):
    return nn.Sequential(nn.Linear(4, width), activation(), nn.Linear(width, classes))


def build_trained(width, activation=nn.ReLU):
    torch.manual_seed(1000 + width)
    return build(width, activation)


def assert_is_mean(model, widths, activation=nn.ReLU):
    expected = torch.stack([build_trained(width, activation)(INPUTS).softmax(1) for width in widths]).mean(0)
    torch.testing.assert_close(model(INPUTS).exp(), expected)


class Points(ripieno.Task):
    def model(self, width, classes):
        return build(width, classes=classes)

    def data(self, split):
        return DATA


def merge_by_spec(source, state="runs"):
    section = {"sources": [source], "method": EQUAL, "model": {"classes": 3}}
    spec = {"task": f"{__name__}:Points", "merge": section, "state": state, **UNTRACKED}
    return ripieno.load(run_checked(spec).run, state=state)


def train_with_tune(config):
    with TemporaryDirectory() as folder:
        Path(folder, "data.pkl").write_bytes(pickle.dumps({"net": build_trained(**config["net"]).state_dict()}))
        tune.report({"loss": 1 / config["net"]["width"]}, checkpoint=tune.Checkpoint.from_directory(folder))


def run_tune(net, **options):
    config = {"net": {"width": tune.grid_search([5, 2, 7]), **net}, "lr": 0.1}
    storage = str(Path("results").absolute())
    return tune.run(
        train_with_tune, config=config, name="sweep", storage_path=storage, max_concurrent_trials=1, **options
    )


def test_tune_trials_become_a_registered_ensemble(tmp_path):
    (tmp_path / "results").mkdir()
    uri = sqlite_uri(tmp_path / "results")
    results = run_tune({"activation": nn.Tanh}, metric="loss", mode="min")
    with pytest.raises(BadInput, match=r"activation.*Tanh"):
        ripieno.merge("search:results/sweep", build, DATA)
    outcome = ripieno.merge(
        results, lambda config: build(**config["net"]), DATA, top=2, method=EQUAL, registered_as="best"
    )
    assert_is_mean(ripieno.load(outcome.run), [7, 5], nn.Tanh)
    client = mlflow.MlflowClient(uri)
    assert_is_mean(mlflow.pytorch.load_model(client.get_model_version_download_uri("best", "1")), [7, 5], nn.Tanh)
    search = ripieno.SearchResult.load("last", state=results.experiment_path).outcome
    tags = client.get_run(outcome.mlflow_run_id).data.tags
    assert json.loads(tags["ripieno.parents"]) == [search.run]
    assert json.loads(tags["ripieno.parents.mlflow"]) == [search.mlflow_run_id]


@pytest.mark.soak
def test_an_experiment_without_a_metric_is_merged_whole_and_can_still_be_restored():
    results = run_tune({})
    with pytest.raises(SpecInvalid, match="no metric"):
        merge_by_spec("search:results/sweep/top:2")
    assert_is_mean(merge_by_spec("search:last", "results/sweep"), [5, 2, 7])
    grid = tune.Tuner.restore(results.experiment_path).get_results()
    outcome = ripieno.merge([grid[0], grid[1]], build, DATA, method=EQUAL, **UNTRACKED)
    assert_is_mean(ripieno.load(outcome.run), [5, 2])


@pytest.mark.soak
def test_a_list_of_trials_is_logged_to_its_searchs_mlflow(tmp_path):
    (tmp_path / "results").mkdir()
    uri = sqlite_uri(tmp_path / "results")
    grid = tune.Tuner.restore(run_tune({}).experiment_path).get_results()
    outcome = ripieno.merge([grid[0], grid[1]], build, DATA, method=EQUAL)
    assert json.loads(mlflow.MlflowClient(uri).get_run(outcome.mlflow_run_id).data.tags["ripieno.parents.mlflow"])


def train_function(config):
    with TemporaryDirectory() as folder:
        state = build_trained(**config["net"]).state_dict()
        torch.save({"model": build(**config["net"]).state_dict(), "ema": state}, f"{folder}/last.pt")
        ripieno.report({"loss": 1 / config["net"]["width"]}, checkpoint=folder)


@pytest.mark.soak
def test_a_functions_trials_are_merged_and_loaded_in_another_process():
    space = {"net": {"width": {"choice": [5, 2, 7]}, "activation": nn.Tanh}}
    result = ripieno.search(train_function, space, metric="loss", method="grid", keep=2, **UNTRACKED)
    merge = partial(ripieno.merge, result, build, DATA, method=EQUAL, **UNTRACKED)
    with pytest.raises(BadInput, match=r"last\.pt:ema"):
        merge()
    with pytest.raises(BadInput, match=r"search\.keep"):
        merge(top=3)
    with pytest.raises(BadInput, match=r"activation.*Tanh"):
        ripieno.merge("search:last", build, DATA, weights_in="ema")
    outcome = merge(weights_in="ema")
    assert ripieno.replay(outcome.run).same
    script = "import ripieno, torch; torch.save(ripieno.load('last'), 'loaded.pt')"
    subprocess.run([sys.executable, "-c", script], check=True)
    assert_is_mean(torch.load("loaded.pt", weights_only=False), [7, 5], nn.Tanh)


@pytest.mark.soak
@pytest.mark.parametrize("target", ["{checkpoint_dir}", "$RIPIENO_TRIAL_DIR"])
def test_a_commands_trials_are_merged(tmp_path, target):
    for width in (5, 2, 7):
        torch.save(build_trained(width).state_dict(), f"{width}.pt")
    Path("train.sh").write_text(f'cp {tmp_path}/$1.pt $2; echo "RIPIENO_METRICS {{\\"loss\\": $1}}"')
    command = ["sh", "-c", f"sh train.sh {{width}} {target}"]
    ripieno.search(command, {"width": {"choice": [5, 2, 7]}}, metric="loss", method="grid", **UNTRACKED)
    assert_is_mean(merge_by_spec("search:last/top:2"), [2, 5])
    for verb, options in {"predict": {}, "train": {}, "compress": {"method": "rtn"}}.items():
        section = {"start": "search:last", "model": {"width": 2, "classes": 3}, **options}
        with pytest.raises(SpecInvalid, match=rf"{verb}\.start.*'width': 2"):
            check({"task": f"{__name__}:Points", verb: section, **UNTRACKED})


@pytest.mark.soak
def test_a_soup_of_wrapped_regression_models_needs_only_a_loader(tmp_path):
    def build_normalized():
        return nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))

    model = build_normalized().eval()
    for file, shift in (("a.pt", 0.01), ("b.pt", -0.01)):
        state = {name: value + shift if value.dim() else value for name, value in model.state_dict().items()}
        torch.save({f"module.net.{name}": value for name, value in state.items()}, file)
    sampler = SubsetRandomSampler(range(10, 30))
    loader = DataLoader(TensorDataset(INPUTS, INPUTS.sum(1)), batch_size=7, sampler=sampler)
    metrics = {"mae": nn.L1Loss()}
    outcome = ripieno.merge(["a.pt", "b.pt"], build_normalized, loader, metrics=metrics, method="uniform", **UNTRACKED)
    torch.testing.assert_close(ripieno.load(outcome.run).state_dict(), model.state_dict())
    errors = (model(INPUTS)[:, 0] - INPUTS.sum(1))[10:30].detach()
    expected = {"validation_loss": float(errors.square().mean()), "validation_mae": float(errors.abs().mean())}
    assert outcome.metrics == pytest.approx(expected)
    (task,) = (tmp_path / "runs" / "_tasks").iterdir()
    assert "validation.pkl" in ZipFile(io.BytesIO(pack_code(str(tmp_path), [str(task)])[str(task)])).namelist()
    assert not delete_local_runs(tmp_path / "runs", [outcome.run])
    assert not task.exists()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({}, r"classes.*3\.pt has 3.*5\.pt has 5"),
        ({"model": build(2)}, "Sequential"),
        ({"validation": iter([])}, "validation"),
        ({"validation": [threading.Lock()]}, "validation.*pickle"),
        ({"top": 2}, "top"),
        ({"sources": [build(2)]}, "Sequential"),
        ({"methd": "uniform"}, "methd"),
    ],
)
def test_bad_input_is_named_and_leaves_nothing(change, cause):
    sources = [{"path": f"{classes}.pt", "model": {"width": 2, "classes": classes}} for classes in (3, 5)]
    for source in sources:
        torch.save(build(**source["model"]).state_dict(), source["path"])
    with pytest.raises(BadInput, match=cause):
        ripieno.merge(**{"sources": sources, "model": build, "validation": DATA, **UNTRACKED, **change})
    assert not [*Path("runs").glob("*/*")]


@pytest.mark.soak
def test_members_may_return_their_logits_in_a_mapping():
    class Wrapper(nn.Module):
        def __init__(self, width):
            super().__init__()
            self.net = build(width)

        def forward(self, inputs):
            return {"logits": self.net(inputs)}

    for width in (2, 5):
        torch.save(build_trained(width).state_dict(), f"{width}.pt")
    sources = [{"path": f"{width}.pt", "model": {"width": width}} for width in (2, 5)]
    outcome = ripieno.merge(sources, Wrapper, DATA, test=DATA, method=EQUAL, **UNTRACKED)
    assert_is_mean(ripieno.load(outcome.run), [2, 5])
    assert (outcome.folder / "results" / "classes.arrow").is_file()
    limited = {"base": sources[0], "negative_flips": 0.1, "method": "uniform", **UNTRACKED}
    assert ripieno.merge([sources[0]] * 2, Wrapper, DATA, **limited).metrics["validation_negative_flips"] == 0


@pytest.mark.soak
@pytest.mark.parametrize("with_tune", [False, True])
def test_a_reference_passes_paths_but_no_labels(with_tune):
    class Kind(Enum):
        WIDE = 1

    constants = {"kind": Kind.WIDE, "dtype": torch.float16, "vocabulary": Path("words.txt")}

    def train(config):
        train_with_tune({"net": {"width": config["net"]["width"]}})

    def build_with_path(width, vocabulary):
        assert vocabulary == "words.txt"
        return build(width)

    if with_tune:
        space = {"net": {"width": tune.grid_search([2, 5])}, **constants}
        folder = tune.run(train, config=space, storage_path=str(Path.cwd()), max_concurrent_trials=1).experiment_path
    else:
        space = {"net": {"width": {"choice": [2, 5]}}, **constants}
        folder = ripieno.search(train, space, metric="loss", method="grid", **UNTRACKED).outcome.folder
    merge = partial(ripieno.merge, f"search:{folder}", validation=DATA, method=EQUAL, **UNTRACKED)
    for label, factory in {"WIDE": lambda kind: None, "float16": lambda dtype: None}.items():
        with pytest.raises(BadInput, match=f"label.*{label}"):
            merge(factory)
    assert_is_mean(ripieno.load(merge(build_with_path).run), [2, 5])


@pytest.mark.parametrize(
    ("old", "new", "folder", "state"),
    [("first/runs", "first/kept", "first", "kept"), ("first", "second", "second", "runs")],
    ids=["state folder", "project"],
)
def test_a_scripts_merge_loads_and_replays_after_a_move(tmp_path, monkeypatch, old, new, folder, state):
    (tmp_path / "first").mkdir()
    monkeypatch.chdir("first")
    Path("script.py").touch()
    for file in ("a.pt", "b.pt"):
        torch.save(build_trained(5).state_dict(), file)
    outcome = ripieno.merge(["a.pt", "b.pt"], partial(build, 5), DATA, method="uniform", **UNTRACKED)
    (task,) = Path("runs/_tasks").iterdir()
    sys.modules.pop(task.name, None)
    (tmp_path / old).rename(tmp_path / new)
    monkeypatch.chdir(tmp_path / folder)
    torch.testing.assert_close(ripieno.load(outcome.run, state=state)(INPUTS), build_trained(5)(INPUTS))
    assert ripieno.replay(outcome.run, state=state).same


def train_until_fitted(config):
    torch.manual_seed(0)
    model = build(8, getattr(nn, config["act"]))
    optimizer = torch.optim.Adam(model.parameters(), config["lr"])
    for _ in range(100):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(INPUTS), DATA.tensors[1]).backward()
        optimizer.step()
    torch.save(model.state_dict(), ripieno.get_trial().folder / "model.pt")
    return {"val_acc": float((model(INPUTS).argmax(1) == DATA.tensors[1]).float().mean())}


class Misnamed(Points):
    def model(self, classes, activation="Softmin"):
        return build(8, getattr(nn, activation), classes)


def test_a_member_must_be_the_model_that_its_trial_trained():
    space = {"act": {"choice": ["Tanh"]}, "lr": {"choice": [0.05, 0.1]}}
    result = ripieno.search(train_until_fitted, space, metric="val_acc", method="grid", **UNTRACKED)
    merge = partial(ripieno.merge, result, validation=DATA, method=EQUAL, **UNTRACKED)
    with pytest.raises(BadInput, match=r"act='Tanh'.*activation"):
        merge(lambda activation=nn.Softmin: build(8, activation))
    with pytest.raises(BadInput, match=r"accuracy.*act\b"):
        merge(lambda: build(8, nn.Softmin))
    assert not [*Path("runs/_tasks").iterdir()]
    section = {"sources": ["search:last"], "method": EQUAL, "model": {"classes": 3}}
    with pytest.raises(SpecInvalid, match=r"act='Tanh'.*activation"):
        check({"task": f"{__name__}:Misnamed", "merge": section, **UNTRACKED})
    outcome = merge(lambda activation=nn.Tanh, classes=3: build(8, activation, classes))  # its default is right
    assert outcome.metrics["validation_accuracy"] == pytest.approx(result.best_value)
