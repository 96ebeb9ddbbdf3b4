"""Partly frozen models, tied ones, low-rank adaptation, and incomplete state dicts."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.jit._script import script as script_module  # torch 2.16 no longer exports it
from torch.nn.functional import linear

from tests.trainers.zoo.model_case import CLASSES, Batch, ModelCase, labeled

FEATURES = labeled(6)


def mlp(width: int = 5) -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, CLASSES))


def head_only() -> nn.Module:
    model = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, CLASSES))
    model[:2].requires_grad_(False)
    return model


def biases_only() -> nn.Module:
    model = mlp()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.endswith("bias"))
    return model


class Adapter(nn.Module):
    """`parameters()` returns only the head, though the body requires gradients."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(6, 5), nn.Linear(5, CLASSES)

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        return self.head.parameters(recurse)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(torch.tanh(self.body(x)))
        return outputs


class HalfPrecision(nn.Module):
    """A frozen half-precision body under a full-precision head."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(6, 5).bfloat16().requires_grad_(False)
        self.head = nn.Linear(5, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.body(x.bfloat16()).float())
        return outputs


class LowRank(nn.Linear):
    """Like loralib: it merges in `eval` and unmerges in `train`, through `.data`."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(inputs, outputs)
        self.lora_a = nn.Parameter(torch.zeros(2, inputs))
        self.lora_b = nn.Parameter(torch.zeros(outputs, 2))
        nn.init.kaiming_uniform_(self.lora_a, a=math.sqrt(5))
        nn.init.normal_(self.lora_b)
        self.weight.requires_grad_(False)
        self.merged = False

    def train(self, mode: bool = True) -> LowRank:
        super().train(mode)
        if mode == self.merged:
            self.weight.data += (-1 if mode else 1) * (self.lora_b @ self.lora_a).data
            self.merged = not mode
        return self

    def forward(self, x: Tensor) -> Tensor:
        outputs = super().forward(x)
        return outputs if self.merged else outputs + linear(linear(x, self.lora_a), self.lora_b)


class TiedAutoencoder(nn.Module):
    """Its decoder is the encoder's transpose, and its head the encoder itself."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.again = nn.Linear(6, 4, bias=False), nn.Linear(6, 4, bias=False)
        self.again.weight = self.encoder.weight
        self.head = nn.Linear(4, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.again(linear(self.encoder(x), self.encoder.weight.T)))
        return outputs


class Backbone(nn.Module):
    """Its state_dict leaves out the backbone."""

    def __init__(self, frozen: bool) -> None:
        super().__init__()
        self.backbone, self.head = nn.Linear(6, 5).requires_grad_(not frozen), nn.Linear(5, CLASSES)

    def state_dict(self, *args: Any, **options: Any) -> Any:
        state = super().state_dict(*args, **options)
        return {name: tensor for name, tensor in state.items() if "backbone" not in name}

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(torch.relu(self.backbone(x)))
        return outputs


class BrokenLoad(nn.Module):
    """Cannot load its own `state_dict`."""

    def __init__(self) -> None:
        super().__init__()
        self.body = mlp()

    def load_state_dict(self, state: Any, *args: Any, **options: Any) -> Any:
        return super().load_state_dict({}, strict=False)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.body(x)
        return outputs


class SameMemory(nn.Module):
    """Has two parameters that share their memory."""

    def __init__(self) -> None:
        super().__init__()
        self.one = nn.Parameter(torch.zeros(6, CLASSES))
        self.other = nn.Parameter(self.one.data)

    def forward(self, x: Tensor) -> Tensor:
        return x @ self.one + x @ self.other


class ExtraState(nn.Module):
    """Counts its calls in its extra state."""

    def __init__(self, as_tensor: bool) -> None:
        super().__init__()
        self.body, self.calls, self.as_tensor = mlp(), 0, as_tensor

    def get_extra_state(self) -> Any:
        return torch.tensor(self.calls) if self.as_tensor else {"calls": self.calls}

    def set_extra_state(self, state: Any) -> None:
        self.calls = int(state if self.as_tensor else state["calls"])

    def forward(self, x: Tensor) -> Tensor:
        self.calls += self.training
        outputs: Tensor = self.body(x / (1 + 0.1 * self.calls))
        return outputs


class ComplexBuffer(nn.Module):
    def __init__(self, persistent: bool) -> None:
        super().__init__()
        self.register_buffer("shift", torch.exp(1j * torch.arange(4.0)), persistent=persistent)
        self.head = nn.Linear(6, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(torch.fft.irfft(torch.fft.rfft(x) * self.shift, n=6))
        return outputs


def loss_with_parameter_sum(model: nn.Module, batch: Batch) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1]) + 0.01 * sum(p.sum() for p in model.parameters())


class Shared(nn.Module):
    """One layer under two names."""

    def __init__(self) -> None:
        super().__init__()
        self.one = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6))
        self.other, self.head = self.one, nn.Linear(6, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(self.other(self.one(x)))
        return outputs


def scripted() -> nn.Module:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        module: nn.Module = script_module(nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5), nn.Linear(5, CLASSES)))
    return module


def on_meta() -> nn.Module:
    with torch.device("meta"):
        return mlp()


def low_rank_mlp() -> nn.Module:
    return nn.Sequential(LowRank(6, 5), nn.Tanh(), LowRank(5, CLASSES))


CASES = [
    ModelCase("mlp", mlp, FEATURES),
    *([ModelCase("scripted", scripted, FEATURES)] if hasattr(torch.jit, "script") else []),  # gone in PyTorch 2.16
    ModelCase("shared layer", Shared, FEATURES),
    ModelCase("on the meta device", on_meta, FEATURES, refused=r"0\.weight.* meta"),
    ModelCase("regularizer over all parameters", mlp, FEATURES, loss_with_parameter_sum),
    ModelCase("head only", head_only, FEATURES),
    ModelCase("biases only", biases_only, FEATURES),
    ModelCase("parameters() returns only the head", Adapter, FEATURES),
    ModelCase("frozen bfloat16 body", HalfPrecision, FEATURES),
    ModelCase("merged in eval", low_rank_mlp, FEATURES),
    ModelCase("tied autoencoder", TiedAutoencoder, FEATURES),
    ModelCase("state_dict omits a frozen part", lambda: Backbone(frozen=True), FEATURES),
    ModelCase("state_dict omits a trained part", lambda: Backbone(frozen=False), FEATURES),
    ModelCase("broken load_state_dict", BrokenLoad, FEATURES, refused="weight differs.* loading"),
    ModelCase("parameters sharing storage", SameMemory, FEATURES, refused="one and other.* memory"),
    ModelCase("extra state, a tensor", lambda: ExtraState(True), FEATURES),
    ModelCase("extra state, a dict", lambda: ExtraState(False), FEATURES, refused="extra state.* dict"),
    ModelCase("complex buffer", lambda: ComplexBuffer(False), FEATURES),
    ModelCase("persistent complex buffer", lambda: ComplexBuffer(True), FEATURES, refused=r"shift .*torch\.complex64"),
]
