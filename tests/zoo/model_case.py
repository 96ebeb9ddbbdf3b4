"""A zoo entry (an animal): a small model with its data and loss, and the outcome that is expected for it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset, default_collate

from ripieno.trainers import Split, Task

SAMPLES = 24
CLASSES = 3

Batch: TypeAlias = Sequence[Tensor]


def classify(model: nn.Module, batch: Batch) -> Tensor:
    inputs, targets = batch
    return cross_entropy(model(inputs), targets)


def labelled(*shape: int) -> Callable[[torch.Generator], Batch]:
    """Normal inputs of this shape, and classes."""

    def draw(generator: torch.Generator) -> Batch:
        inputs = torch.randn(SAMPLES, *shape, generator=generator)
        return inputs, torch.randint(0, CLASSES, (SAMPLES,), generator=generator)

    return draw


def tokens(length: int, words: int) -> Callable[[torch.Generator], Batch]:
    """Word numbers, and classes."""

    def draw(generator: torch.Generator) -> Batch:
        words_ = torch.randint(0, words, (SAMPLES, length), generator=generator)
        return words_, torch.randint(0, CLASSES, (SAMPLES,), generator=generator)

    return draw


@dataclass(frozen=True)
class Animal:
    """refused: what `init` says, a pattern; "": it takes the model. changes: what the first gradient says, a pattern,
    where the module changes its parameters itself; its local training is a plain loop's all the same, unless
    `locally_too`. outside: whether it goes by something that is not in its weights, which only the gate can see."""

    name: str
    make: Callable[[], nn.Module]
    data: Callable[[torch.Generator], Batch]
    loss: Callable[[Any, Batch], Tensor] = classify
    collate: Callable[[list[Any]], Any] = default_collate
    refused: str = ""
    changes: str = ""
    locally_too: bool = False
    outside: bool = False

    def __str__(self) -> str:
        return self.name


class Cage(Task):
    """The task of one animal."""

    def __init__(self, animal: Animal) -> None:
        self.animal = animal

    def model(self) -> nn.Module:
        return self.animal.make()

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(*self.animal.data(torch.Generator().manual_seed(list(Split).index(split))))

    def collate(self, samples: list[Any]) -> Any:
        return self.animal.collate(samples)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self.animal.loss(model, batch)

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}
