"""Flat parameter buffers: every kind of parameter and buffer is stored, or rejected by name."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from ripieno.trainers import fingerprint, unflatten
from ripieno.trainers.errors import ModelUnsupported, WeightsMismatch
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, UNUSED, Layout

CPU = torch.device("cpu")


class Tied(nn.Module):
    """An embedding whose matrix is also the head's."""

    def __init__(self, sparse: bool = False) -> None:
        super().__init__()
        self.embedding = nn.Embedding(7, 4, sparse=sparse)
        self.head = nn.Linear(4, 7, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("scale", torch.tensor(2.0))
        self.register_buffer("mask", torch.ones(3), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.embedding(x)) * self.scale
        return outputs


def test_tied_parameters_are_stored_once() -> None:
    flat = FlatModel(Tied(), CPU)
    assert flat.layout.size == 28
    assert flat.weights().keys() == {PARAMETERS, "buffer.scale"}
    assert flat.module.get_parameter("head.weight") is flat.module.get_parameter("embedding.weight")


def test_to_state_dict_matches_the_modules_state_dict() -> None:
    flat = FlatModel(Tied(), CPU)
    state = flat.layout.to_state_dict(flat.weights())
    assert state.keys() == {"embedding.weight", "head.weight", "scale"}
    assert fingerprint(state) == fingerprint(flat.module.state_dict())


def test_a_state_dict_round_trips_through_flat_weights() -> None:
    model = FlatModel(Tied(), CPU)
    layout, weights = model.layout, model.weights()
    assert fingerprint(layout.flatten_state(model.module.state_dict())) == fingerprint(weights)
    assert layout.to_untied_state(weights).keys() == {"embedding.weight", "scale"}
    assert fingerprint(layout.flatten_state(layout.to_untied_state(weights))) == fingerprint(weights)
    other_name = {"head.weight": model.module.get_parameter("head.weight"), "scale": torch.tensor(2.0)}
    assert fingerprint(layout.flatten_state(other_name)) == fingerprint(weights)


def test_a_state_dict_of_another_model_is_refused_with_the_tensors_name() -> None:
    layout = Layout.from_module(nn.Linear(3, 2))
    with pytest.raises(WeightsMismatch, match=r"state_dict.* extra.* bias"):
        layout.flatten_state({"weight": torch.zeros(2, 3), "extra": torch.zeros(1)})
    with pytest.raises(WeightsMismatch, match=r"weight .*\[3, 2\] of torch.float32"):
        layout.flatten_state({"weight": torch.zeros(3, 2), "bias": torch.zeros(2)})


@pytest.mark.parametrize("make", [Tied, lambda: nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Linear(5, 2))])
def test_weights_loaded_are_the_weights_read_back(make: type[nn.Module]) -> None:
    source, target = FlatModel(make(), CPU), FlatModel(make(), CPU)
    target.load(source.weights())
    assert fingerprint(target.weights()) == fingerprint(source.weights())
    assert fingerprint(target.module.state_dict()) == fingerprint(source.module.state_dict())


def test_an_unflattened_model_does_not_alias_the_flat_weights() -> None:
    weights = FlatModel(Tied(), CPU).weights()
    module = unflatten(Tied(), weights)
    before = fingerprint(weights)
    with torch.no_grad():
        module.get_parameter("embedding.weight").zero_()
    assert fingerprint(weights) == before


def test_the_flat_gradient_is_zero_for_unused_parameters() -> None:
    model = nn.ModuleList([nn.Linear(2, 3), nn.Linear(3, 2), nn.Linear(1, 1)])
    flat = FlatModel(model, CPU)
    model[1](torch.ones(1, 3)).sum().backward()
    gradient = flat.take_gradient()
    assert gradient[PARAMETERS].tolist() == [0] * 9 + [1] * 8 + [0] * 2
    assert gradient[UNUSED].tolist() == [0, 1, 4, 5]
    assert all(parameter.grad is None for parameter in model.parameters())


def test_a_frozen_parameter_has_no_gradient_and_is_stored_as_a_hash() -> None:
    model = nn.Linear(2, 1)
    model.weight.requires_grad_(False)
    flat = FlatModel(model, CPU)
    model(torch.ones(1, 2)).sum().backward()
    assert flat.take_gradient().keys() == {PARAMETERS}
    assert {name: tensor.numel() for name, tensor in flat.weights().items()} == {PARAMETERS: 1, "frozen": 32}
    state = flat.layout.to_state_dict(flat.weights())
    assert fingerprint(state) == fingerprint(model.state_dict())


def test_a_pretrained_frozen_parameter_is_sent_with_its_hash() -> None:
    def build(start: float) -> FlatModel:
        model = nn.Linear(2, 1)
        nn.init.constant_(model.weight, start)
        model.weight.requires_grad_(False)
        return FlatModel(model, CPU)

    own, other = build(1.0), build(2.0)
    with pytest.raises(WeightsMismatch, match="frozen parameters"):
        own.load(other.weights())
    weights = own.layout.flatten_state(other.module.state_dict())
    assert weights["frozen.weight"].tolist() == [[2.0, 2.0]]
    own.load(weights)
    assert fingerprint(own.weights()) == fingerprint(weights)
    assert fingerprint(own.module.state_dict()) == fingerprint(other.module.state_dict())
    assert fingerprint(own.layout.flatten_state(own.module.state_dict())) == fingerprint(weights)


def test_frozen_parameters_may_be_of_any_dtype() -> None:
    model = nn.Sequential(nn.Linear(2, 2).bfloat16().requires_grad_(False), nn.Linear(2, 2))
    model.register_parameter("codes", nn.Parameter(torch.ones(3, dtype=torch.int8), requires_grad=False))
    flat = FlatModel(model, CPU)
    assert flat.layout.dtype is torch.float32
    assert (flat.layout.size, flat.layout.parameters) == (6, 15)
    assert fingerprint(flat.layout.to_state_dict(flat.weights())) == fingerprint(model.state_dict())


def test_weights_that_are_not_contiguous_keep_their_values() -> None:
    model = nn.Conv2d(3, 4, 3)
    model.weight.data = model.weight.data.contiguous(memory_format=torch.channels_last)
    before = model.weight.detach().clone()
    assert torch.equal(FlatModel(model, CPU).module.get_parameter("weight"), before)


def test_mixed_dtypes_are_refused_by_name() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).half())
    with pytest.raises(ModelUnsupported, match=r"0\.weight is torch\.float32 and 1\.weight is torch\.float16"):
        Layout.from_module(model)


def test_non_floating_point_parameters_are_rejected_by_name() -> None:
    model = nn.ParameterDict({"waves": nn.Parameter(torch.ones(2, dtype=torch.complex64))})
    with pytest.raises(ModelUnsupported, match=r"waves .*torch\.complex64"):
        Layout.from_module(model)


def test_a_model_without_parameters_is_refused() -> None:
    with pytest.raises(ModelUnsupported, match="no parameters"):
        Layout.from_module(nn.ReLU())


def test_a_sparse_gradient_is_refused_by_name() -> None:
    flat = FlatModel(Tied(sparse=True).embedding, CPU)
    flat.module(torch.tensor([1])).sum().backward()
    with pytest.raises(ModelUnsupported, match=r"weight .*sparse"):
        flat.take_gradient()


def test_weights_with_a_missing_or_mismatched_tensor_are_rejected() -> None:
    flat = FlatModel(Tied(), CPU)
    with pytest.raises(WeightsMismatch, match=r"buffer\.scale"):
        flat.load({PARAMETERS: torch.zeros(28)})
    with pytest.raises(WeightsMismatch, match="float64"):
        flat.load({PARAMETERS: torch.zeros(28, dtype=torch.float64), "buffer.scale": torch.tensor(1.0)})
    with pytest.raises(WeightsMismatch, match=r"shape \[2\]"):
        flat.load({PARAMETERS: torch.zeros(28), "buffer.scale": torch.ones(2)})


def test_extra_state_is_set_after_its_modules_buffers():
    class Averaging(nn.Linear):
        def __init__(self, total):
            super().__init__(1, 1)
            self.register_buffer("total", torch.tensor(total))

        def get_extra_state(self):
            return torch.tensor(4)

        def set_extra_state(self, count):
            self.mean = float(self.total / count)

    plain = Averaging(1.0)
    plain.load_state_dict(Averaging(12.0).state_dict())
    model = FlatModel(Averaging(1.0), torch.device("cpu"))
    model.load(FlatModel(Averaging(12.0), torch.device("cpu")).weights())
    assert model.module.mean == plain.mean == 3
