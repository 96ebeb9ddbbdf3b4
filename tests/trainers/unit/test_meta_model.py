"""A model is built on the meta device only if loading its weights then gives the model that Task.model builds."""

from copy import deepcopy

import pytest
import torch
from torch import nn

from ripieno import Task
from ripieno.trainers.models import meta_device_model


class Built(Task):
    """A linear layer, changed by a function of the model and the task."""

    def __init__(self, change):
        self.change = change

    def model(self):
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        self.change(model, self)
        return model

    def data(self, split):
        return []


def keep_in_a_list(model, task):
    model.scale = scale = nn.Parameter(torch.ones(4))
    model.scales = [scale]


def tie(model, task):
    model[0].weight = model[1].weight = nn.Parameter(torch.randn(4, 4))
    model.register_buffer("mask", torch.ones(4, 4).tril(), persistent=False)


UNSUITABLE = {
    "random buffer": lambda model, task: model.register_buffer("noise", torch.randn(4), persistent=False),
    "random order": lambda model, task: setattr(model, "order", torch.randperm(20).tolist()),
    "random task attribute": lambda model, task: setattr(task, "projection", torch.randn(4)),
    "value": lambda model, task: setattr(model, "norm", model[0].weight.norm().item()),
    "copy": lambda model, task: model.register_buffer("initial", model[0].weight.detach().clone(), persistent=False),
    "teacher": lambda model, task: setattr(task, "teacher", nn.Linear(4, 4)),
    "hook": lambda model, task: model[0].weight.register_hook(torch.neg),
    "parametrization": lambda model, task: nn.utils.parametrizations.orthogonal(model[0]),
    "list": keep_in_a_list,
}


@pytest.fixture
def every_size(monkeypatch):
    monkeypatch.setattr(meta_device_model, "REAL_BYTES", 0)
    monkeypatch.setattr(meta_device_model, "MIN_META_ELEMENTS", 2)


def test_tied_weights_and_constant_buffers_are_kept(every_size):
    model = meta_device_model.build_on_meta(Built(tie), {}, 0)
    assert all(parameter.is_meta for parameter in model.parameters())
    assert model[0].weight is model[1].weight
    assert torch.equal(model.mask, torch.ones(4, 4).tril())
    assert not nn.Linear(4, 4).weight.is_meta


@pytest.mark.parametrize("name", UNSUITABLE)
@pytest.mark.slow
def test_an_unsuitable_model_is_rejected_and_the_task_is_unchanged(every_size, name):
    task = Built(UNSUITABLE[name])
    assert isinstance(meta_device_model.build_on_meta(task, {}, 0), str)
    assert vars(task).keys() == {"change"}


def test_a_small_model_is_built_as_usual():
    torch.manual_seed(3)
    expected = Built(UNSUITABLE["value"]).model()
    assert meta_device_model.build_on_meta(Built(UNSUITABLE["value"]), {}, 3).norm == expected.norm


def test_copies_of_a_materialized_layer_are_on_the_meta_device(every_size, monkeypatch):
    monkeypatch.setattr(meta_device_model, "REAL_BYTES", 160)
    model = meta_device_model.build_on_meta(Built(lambda model, task: model.append(deepcopy(model[0]))), {}, 0)
    assert [layer.weight.is_meta for layer in model] == [False, False, True]
