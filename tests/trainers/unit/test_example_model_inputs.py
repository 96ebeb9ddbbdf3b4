"""Recording, saving and replaying the example inputs of a model."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.utils.data import Dataset

from ripieno.trainers import Split, Task
from ripieno.trainers.tasks.example_model_inputs import Call, CallUnknown, load_call, record_call, save_call


class Net(nn.Module):
    """Returns its inputs as one tensor."""

    def forward(self, *args: Any, **kwargs: Any) -> Tensor:
        return sum_of([args, kwargs])


def sum_of(value: Any) -> Tensor:
    if isinstance(value, Tensor):
        return value.double().sum()
    if isinstance(value, dict):
        return sum_of(list(value.values()))
    if isinstance(value, list | tuple):
        return sum((number * sum_of(inner) for number, inner in enumerate(value, start=1)), torch.zeros(()))
    return torch.tensor(float(len(value) if isinstance(value, str) else value or 0))


class Calls(Task):
    """Its loss calls its model in a given style."""

    def __init__(self, call: Callable[[nn.Module, Any], Any]) -> None:
        self._call = call

    def model(self) -> nn.Module:
        return Net()

    def data(self, split: Split) -> Dataset[Any]:
        raise NotImplementedError

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        assert not model.training
        assert not torch.is_grad_enabled()
        return self._call(model, batch)  # type: ignore[no-any-return]


TOKENS, MASK, IMAGE = torch.arange(6).reshape(2, 3), torch.ones(2, 3, dtype=torch.bool), torch.rand(2, 1, 4, 4)
CALL_STYLES: dict[str, tuple[Any, Callable[[nn.Module, Any], Any]]] = {
    "one": ((IMAGE, TOKENS), lambda model, batch: model(batch[0])),
    "several": ((IMAGE, TOKENS, MASK), lambda model, batch: model(batch[0], batch[1])),
    "a dict": ({"ids": TOKENS, "mask": MASK}, lambda model, batch: model(batch)),
    "keywords": ({"ids": TOKENS, "mask": MASK}, lambda model, batch: model(**batch, scale=2, labels=None, way="x")),
    "nested": ((IMAGE, TOKENS), lambda model, batch: model([batch, {"again": (batch[1], 0.5)}], flag=True)),
    "a slice": ((TOKENS,), lambda model, batch: model(batch[0][:, 1:])),
    "twice": ((IMAGE, TOKENS), lambda model, batch: model(batch[1]) + model(batch[0])),
    "before it fails": ((IMAGE, TOKENS), lambda model, batch: model(batch[0]) / None),
}


@pytest.mark.parametrize("style", CALL_STYLES)
def test_a_saved_call_reproduces_the_tasks_forward_call(style: str, tmp_path: Path) -> None:
    batch, call = CALL_STYLES[style]
    model = Net().train()
    received: list[Tensor] = []
    model.register_forward_hook(lambda _, args, output: received.append(output))
    noted = record_call(Calls(call), model, batch)
    assert model.training
    assert not received  # the model was not run
    with suppress(TypeError):  # "before it fails"
        call(model, batch)
    save_call(noted, tmp_path / "example")
    kept = load_call(tmp_path / "example")
    assert [(name, tensor.dtype) for name, tensor in kept.tensors()] == [
        (name, tensor.dtype) for name, tensor in noted.tensors()
    ]
    assert torch.equal(Net()(*kept.args, **kept.kwargs), received[0])


def test_if_only_a_submodule_is_called_the_model_takes_the_first_tensor() -> None:
    noted = record_call(Calls(lambda model, batch: batch[0].sum()), Net(), (IMAGE, TOKENS))
    assert torch.equal(noted.args[0], IMAGE)


@pytest.mark.parametrize(
    ("batch", "call", "why"),
    [
        ({"ids": TOKENS}, lambda model, batch: batch["ids"].sum(), "^Task.loss [^(]*$"),
        (IMAGE, lambda model, batch: model.nothing(batch), "^Task.loss .*AttributeError"),
        (IMAGE, lambda model, batch: model(Split.TRAIN, {1, 2}), "x1 has the type set"),
    ],
)
def test_the_reason_for_an_unrecorded_call_is_saved(
    batch: Any, call: Callable[[nn.Module, Any], Any], why: str, tmp_path: Path
) -> None:
    with pytest.raises(CallUnknown, match=why) as unknown:
        save_call(record_call(Calls(call), Net(), batch), tmp_path / "example")
    save_call(unknown.value, tmp_path / "example")
    with pytest.raises(CallUnknown, match=why):
        load_call(tmp_path / "example")


def test_a_file_with_only_tensors_reports_that_no_call_was_recorded(tmp_path: Path) -> None:
    save_file({"input": IMAGE}, tmp_path / "example")
    with pytest.raises(CallUnknown, match="not recorded"):
        load_call(tmp_path / "example")


def test_shared_and_strided_tensors_round_trip(tmp_path: Path) -> None:
    save_call(Call((TOKENS.T, TOKENS[:, 1:]), {"again": TOKENS}), tmp_path / "example")
    args, kwargs = load_call(tmp_path / "example")
    assert torch.equal(args[0], TOKENS.T)
    assert torch.equal(args[1], TOKENS[:, 1:])
    assert torch.equal(kwargs["again"], TOKENS)
