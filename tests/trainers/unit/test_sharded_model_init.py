"""A sharded run's weights and model file are made without the model in memory, and have the same bits."""

from pathlib import Path

import pytest
import torch
from torch import nn

from ripieno import Task
from ripieno.trainers import Context, fingerprint, run_kind
from ripieno.trainers.model_execution_options import ComputeOptions
from ripieno.trainers.models import meta_device_model
from ripieno.trainers.models.sharded_model_metadata import build_on_disk
from ripieno.trainers.operations.model_file_export import describe_weights

WIDTH = 256


class Layers(Task):
    def model(self, frozen=False):
        layer = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))
        model = nn.Sequential(nn.Embedding(WIDTH, WIDTH), layer, nn.TransformerEncoderLayer(WIDTH, 2, WIDTH))
        model.alias = nn.Parameter(values := torch.empty(WIDTH, WIDTH))
        model.head = nn.Linear(WIDTH, WIDTH)
        model.head.weight = model[0].weight
        values.normal_()  # after the parameter was registered
        del values
        layer.requires_grad_(not frozen)
        return model

    def data(self, split):
        return []


class Partial(Layers):
    def start(self, model, given):
        given["alias"] *= 2
        return {"alias": given["alias"]}


def make_context(task, sharded):
    task._compute = ComputeOptions(shards_weights=sharded)
    return Context(task, seed=3)


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize(("task", "started"), [(Layers, False), (Layers, True), (Partial, True)])
def test_weights_and_model_file_equal_those_without_sharding(task, started, frozen, monkeypatch):
    monkeypatch.setattr(meta_device_model, "REAL_BYTES", 0)
    torch.manual_seed(0)
    inputs = {"given": task().model().state_dict()} if started else {}
    params = {"model": {"frozen": frozen}, "optimizer": {"name": "adagrad" if frozen else "adamw", "lr": 0.1}}
    results = []
    for context in (make_context(task(), sharded) for sharded in (False, True)):
        outputs, metrics = run_kind("init", inputs, params, context)
        described, _ = run_kind("describe_model", {}, params | describe_weights(outputs["weights"]), context)
        results.append((metrics, {name: fingerprint(value) for name, value in {**outputs, **described}.items()}))
    assert results[0] == results[1]


def test_large_parameters_are_mapped_from_unlinked_files(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    model = build_on_disk(Layers(), {}, 0)
    mapped = [line for line in Path("/proc/self/maps").read_text().splitlines() if str(tmp_path) in line]
    starts = {int(line.partition("-")[0], 16) for line in mapped}
    assert starts == {one.data_ptr() for one in model.parameters() if one.numel() >= WIDTH * WIDTH}
    assert not list(tmp_path.iterdir())
