"""Recorded transforms, the alignment of data with a model, and the cells that predictions copy."""

import json
import random
import weakref
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import save_file
from torch.nn import functional
from torch.utils.data import TensorDataset

from ripieno import Split
from ripieno.data import ArrowData
from ripieno.orchestrator.federate.sites.site_errors import Refusal
from ripieno.orchestrator.federate.sites.site_task import require_same_interface, require_server_interface
from ripieno.orchestrator.runtime.workers.federated_server_settings import _describe_server_model
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.data.dataset_interface import describe_dataset
from ripieno.trainers.data.prediction_inputs import load_new_files
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.standalone_predictor import run_steps
from ripieno.trainers.weights.model_description import read_description
from tests.support import raw_input_tasks as tasks
from tests.support.model_routes import STILL, TRAIN, predict, run


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    tasks.write_files()


def describe(function):
    data = ArrowData(
        "train.csv", (["morning", "evening"], "label"), lambda x, y: (function(x), y), classes=tasks.CLASSES
    )
    return ModelInterface.from_json(describe_dataset(data).to_json())


def scale_in_place(x):
    x[:, 0] /= 7
    x -= 5
    return x


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x,
        lambda x: (x - torch.tensor([1.5, 2.5])) / np.float64(3),
        lambda x: 1 / (2 - x**2).abs().log1p(),
        lambda x: x.clamp(-torch.inf, 950).view(len(x), 1, 2).to(torch.float64),
        lambda x: torch.cat([x[..., :1], functional.one_hot((x[:, 1] > 850).long(), 5)], dim=1),
        lambda x: torch.where(x > 2000, 0.0, x @ torch.eye(2)).reshape(x.shape[0], -1),
        lambda x: functional.normalize(x - x.mean(1, keepdim=True)),
        scale_in_place,
    ],
)
def test_a_recorded_transform_equals_the_function_on_other_rows(function):
    rows = 3000 * torch.randn(11, 2, generator=torch.Generator().manual_seed(0))
    assert torch.equal(run_steps(describe(function).transform.steps, [rows])[0], function(rows.clone()))


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x - x.mean(0),
        lambda x: x / x.max(),
        lambda x: x / 255 if x.max() > 1 else x,
        lambda x: torch.from_numpy(np.log(x.numpy())),
        lambda x: x + torch.randn_like(x),
        lambda x: x.flip(1) if random.random() < 0.01 else x,
    ],
)
def test_a_transform_that_needs_python_or_other_rows_is_not_recorded(function):
    assert describe(function).prepared_by == "data"


def test_a_model_file_cannot_call_other_functions():
    with pytest.raises(ValueError, match="save"):
        run_steps([["torch", "save", [{"value": 0}, "written"], {}], []], [torch.ones(1)])
    assert not Path("written").exists()


@pytest.mark.parametrize("key", ["model", "labels", "interface", "base"])
@pytest.mark.parametrize("value", ["{", "[1]"])
def test_a_corrupt_description_has_one_error(key, value):
    save_file({"weight": torch.ones(1)}, "model.safetensors", {f"ripieno.{key}": value})
    with pytest.raises(DataInvalid, match=r"model\.safetensors"):
        read_description(Path("model.safetensors"))


def copy_cells(*files):
    return load_new_files(tasks.Unscaled(), files, None)[1]["cell"].to_pylist()


@pytest.mark.parametrize(
    "cells",
    [
        ["00123", "123"],
        ["1e5", "12E3"],
        ["NA", "4"],
        ["1.10", "1.1"],
        ["+15550100", "7"],
        ["2026-01-02", "02/01/2026"],
        ["9007199254740993", "1" * 30],
        ["1,234", "5"],
        ["1", "2", "x"],
        ["TRUE", "false"],
        [" a ", "b"],
        [1, -2, None],
        [2.0, 0.25],
    ],
    ids=str,
)
@pytest.mark.parametrize("parts", [1, 2])
@pytest.mark.slow
def test_copied_cells_are_as_they_were_written(cells, parts):
    lines = [f'1,2,"{"" if cell is None else cell}"\n' for cell in cells]
    for number, part in enumerate([lines] if parts == 1 else [lines[:1], lines[1:]]):
        Path(f"new{number}.csv").write_text("morning,evening,cell\n" + "".join(part))
    assert copy_cells("new*.csv") == cells


def test_typed_files_keep_long_numbers():
    Path("new.jsonl").write_text(json.dumps({"morning": 1, "evening": 2, "cell": 10**25}))
    pq.write_table(pa.table({"morning": [1], "evening": [2], "cell": [Decimal("0.10")]}), "new.parquet")
    assert [*map(str, copy_cells("new.jsonl") + copy_cells("new.parquet"))] == [str(10**25), "0.10"]


def test_an_unseen_label_is_named_with_its_row():
    with pytest.raises(DataInvalid, match="'high' in data row 3"):
        ArrowData("train.csv", (["morning"], "label"), classes=["low", "mid"])


def test_a_site_follows_the_servers_classes_and_columns():
    rows = pd.read_csv("train.csv").iloc[::-1, ::-1].query("label != 'low'")
    Path("site").mkdir()
    rows.to_csv("site/train.csv", index=False)
    spec = Spec.model_validate({"task": "tests.support.raw_input_tasks:Unscaled", "federate": {"workers": 1}})
    site = load_task(spec.task, compute=_describe_server_model(spec, ()))
    site.folder = Path("site")
    require_server_interface(context := Context(site, 0))
    inputs, labels = context.batch(Split.TRAIN, torch.arange(len(rows)))
    np.testing.assert_allclose(inputs, rows[["morning", "evening"]], rtol=1e-6)
    assert [tasks.CLASSES[label] for label in labels] == list(rows.label)
    site.data = lambda split: make_tensors(["high", "mid", "low"])
    with pytest.raises(Refusal, match=r"'high', 'mid'.*'low', 'mid'"):
        require_server_interface(Context(site, 0))


@pytest.mark.parametrize(
    ("step", "query", "subject"), [(-1, "label != ''", "columns"), (1, "label != 'low'", "classes")]
)
def test_a_site_with_an_accepted_spec_refuses_other_classes_and_columns(step, query, subject):
    spec = Spec.model_validate({"task": "tests.support.raw_input_tasks:Unscaled", "federate": {"workers": 1}})
    server = load_task(spec.task, compute=_describe_server_model(spec, ()))._trained
    require_same_interface(Context(load_task(spec.task), 0), server)
    Path("site").mkdir()
    pd.read_csv("train.csv").iloc[:, ::step].query(query).to_csv("site/train.csv", index=False)
    site = load_task(spec.task)
    site.folder = Path("site")
    with pytest.raises(Refusal) as refused:
        require_same_interface(Context(site, 0), server)
    assert subject in refused.value.reason
    assert not any(name in refused.value.reason for name in ("mid", "morning"))


def make_tensors(classes):
    rows = pd.read_csv("train.csv")
    inputs = torch.tensor(rows[["morning", "morning"]].to_numpy("float32")) / 20 - 6
    data = TensorDataset(inputs, torch.tensor([*map(classes.index, rows.label)]))
    data.classes = classes
    return data


@pytest.mark.slow
def test_any_dataset_with_class_names_is_matched_by_name(monkeypatch):
    classes = list(tasks.CLASSES)
    monkeypatch.setattr(tasks.Table, "data", lambda self, split: make_tensors(classes))
    before = predict("Table", trained := run("Table", train=TRAIN))
    classes.append(classes.pop(0))
    pd.testing.assert_frame_equal(predict("Table", trained), before)
    monkeypatch.setattr(tasks.Table, "data", lambda self, split: make_tensors(sorted(classes, reverse=split == "test")))
    with pytest.raises(SpecInvalid, match=r"data\(test\)"):
        run("Table", train=STILL)


def test_pruning_holds_the_outputs_of_one_batch(monkeypatch):
    compute, outputs, alive = CompressibleModel.compute_outputs, [], []

    def watch(*arguments):
        outputs.append(weakref.ref(result := compute(*arguments)))
        alive.append(sum(output() is not None for output in outputs))
        return result

    monkeypatch.setattr(CompressibleModel, "compute_outputs", watch)
    context = Context(tasks.Table(), 0, evaluation_batch=2)
    params = {"model": {}, "methods": {"prune": {}}, "layers": ["*"], "skip": [], "samples": 24, "task": ""}
    run_kind("compress_model", {"weights": context.model({}).weights()}, params, context)
    assert max(alive) == 2
