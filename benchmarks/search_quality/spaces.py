"""Two spaces of small convolutional networks, on MNIST-1D and on Fashion-MNIST."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.backup_workers.fashion_mnist_cnn import FOLDER
from ripieno.trainers import Split, Task
from ripieno.trainers.data import fashion_mnist, mnist1d

SAMPLES = {Split.TRAIN: 9600, Split.VALIDATION: 1024, Split.TEST: 4096}
BATCH, BLOCKS, POSITIONS, CHANNELS, CLASSES = 32, 5, 13, 16, 10
ACTIVATIONS = {"relu": nn.ReLU, "tanh": nn.Tanh, "sigmoid": nn.Sigmoid}


@cache
def _make_shifts(kernel: int) -> Tensor:
    """Return the matrix that stacks `kernel` shifted copies of a zero-padded sequence."""
    return torch.cat([torch.ones(POSITIONS - abs(n)).diag(n) for n in range(-(kernel // 2), kernel // 2 + 1)])


class Convolution(nn.Conv1d):
    """Conv1d with "same" padding on [positions · batch, channels], as matrix products, which are faster this small."""

    def forward(self, inputs: Tensor) -> Tensor:
        assert self.bias is not None
        (kernel,) = self.kernel_size
        shifted = inputs if kernel == 1 else _make_shifts(kernel) @ inputs.view(POSITIONS, -1)
        return torch.addbmm(self.bias, shifted.view(kernel, -1, CHANNELS), self.weight.permute(2, 1, 0).contiguous())


class Mean(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.mean(0)


class Max(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.max(0).values


class Block(nn.Module):
    """A convolution, optionally BatchNorm, and an activation."""

    def __init__(self, norm: bool, kernel: int, activation: str, residual: bool) -> None:
        super().__init__()
        self.conv = Convolution(CHANNELS, CHANNELS, kernel)
        self.norm = nn.BatchNorm1d(CHANNELS) if norm else None
        self.activation, self.residual = ACTIVATIONS[activation](), residual

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.conv(inputs)
        activated: Tensor = self.activation(self.norm(outputs) if self.norm else outputs)
        return inputs + activated if self.residual else activated


class Network(nn.Module):
    """A linear stem on patches of `patch` values, BLOCKS blocks, global pooling and a linear classifier."""

    def __init__(self, patch: int, norm: bool, pool: str, **blocks: Any) -> None:
        super().__init__()
        self.stem = nn.Linear(patch, CHANNELS)
        options = ((blocks[f"kernel{n}"], blocks[f"activation{n}"], blocks[f"residual{n}"]) for n in range(BLOCKS))
        self.blocks = nn.Sequential(*(Block(norm, *option) for option in options))
        self.pool, self.head = Max() if pool == "max" else Mean(), nn.Linear(CHANNELS, CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        features = self.blocks(self.stem(inputs.transpose(0, 1).flatten(0, 1)))
        scores: Tensor = self.head(self.pool(features.view(POSITIONS, -1, CHANNELS)))
        return scores


class Signals(Task):
    """MNIST-1D, in overlapping patches of four values."""

    def model(self, **arguments: Any) -> nn.Module:
        return Network(4, False, **arguments)

    def data(self, split: Split) -> TensorDataset:
        return _load_first(split, images=False)


class Images(Task):
    """Fashion-MNIST, in overlapping patches of four rows, so that the convolutions run from top to bottom."""

    def model(self, **arguments: Any) -> nn.Module:
        return Network(4 * 28, True, **arguments)

    def data(self, split: Split) -> TensorDataset:
        return _load_first(split, images=True)


@cache
def _load_first(split: Split, *, images: bool) -> TensorDataset:
    first = torch.arange(SAMPLES[split])
    inputs, labels = fashion_mnist(split, FOLDER).batch_of(first) if images else mnist1d(split)[first]
    return TensorDataset(inputs[:, 0].unfold(1, 4, 2 if images else 3).flatten(2).contiguous(), labels)


@dataclass(frozen=True, slots=True)
class FlopsLimit:
    """The most FLOPs per sample. AutoHAS measures a model's FLOPs; ASHA needs their `formula` for a constraint."""

    flops: int
    formula: str = ""


@dataclass(frozen=True, slots=True)
class Problem:
    """A task with its search space, and a network as a person would design it, and its own keys of `search`."""

    task: str
    space: Mapping[str, Any]
    by_hand: Mapping[str, Any]
    limit: FlopsLimit | None = None
    keys: Mapping[str, Any] = field(default_factory=dict)


def _for_each_block(**options: Any) -> dict[str, Any]:
    return {f"model.{name}{block}": value for block in range(BLOCKS) for name, value in options.items()}


ARCHITECTURES = {
    **_for_each_block(
        kernel={"choice": [1, 3, 5]}, activation={"choice": list(ACTIVATIONS)}, residual={"choice": [False, True]}
    ),
    "model.pool": {"choice": ["mean", "max"]},
}
"""3.8 million architectures."""

RESNET = {**_for_each_block(kernel=3, activation="relu", residual=True), "model.pool": "mean"}
OPTIMIZER = {"name": "adamw", "lr": 0.005, "weight_decay": 0.01, "fused": True}
PROBLEMS = {
    "MNIST-1D": Problem(f"{__name__}:Signals", ARCHITECTURES, RESNET),
    "Fashion-MNIST": Problem(
        f"{__name__}:Images",
        {**ARCHITECTURES, "optimizer.lr": {"log": [1e-4, 1e-1]}, "optimizer.weight_decay": {"log": [1e-4, 1.0]}},
        RESNET,
    ),
}
