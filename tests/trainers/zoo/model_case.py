"""A zoo entry: a small model with its data, its loss and the expected outcome."""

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


def labeled(*shape: int) -> Callable[[torch.Generator], Batch]:
    """Return a generator of normally distributed inputs of this shape, with class labels."""

    def draw(generator: torch.Generator) -> Batch:
        inputs = torch.randn(SAMPLES, *shape, generator=generator)
        return inputs, torch.randint(0, CLASSES, (SAMPLES,), generator=generator)

    return draw


def tokens(length: int, words: int) -> Callable[[torch.Generator], Batch]:
    """Return a generator of token IDs with class labels."""

    def draw(generator: torch.Generator) -> Batch:
        words_ = torch.randint(0, words, (SAMPLES, length), generator=generator)
        return words_, torch.randint(0, CLASSES, (SAMPLES,), generator=generator)

    return draw


@dataclass(frozen=True)
class ModelCase:
    """A model and how Ripieno should treat it.

    Attributes:
        refused: Pattern of the error that `init` raises, or "" if it accepts the model.
        changes: Pattern of the first gradient's error, if the module modifies its own parameters.
        fails_locally: That error also applies to local training, which otherwise equals a plain loop.
        hidden_state: The model has state outside its weights, which only the dry run can detect.
    """

    name: str
    make: Callable[[], nn.Module]
    data: Callable[[torch.Generator], Batch]
    loss: Callable[[Any, Batch], Tensor] = classify
    collate: Callable[[list[Any]], Any] = default_collate
    refused: str = ""
    changes: str = ""
    fails_locally: bool = False
    hidden_state: bool = False

    def __str__(self) -> str:
        return self.name


class CaseTask(Task):
    """The task of one model case."""

    def __init__(self, case: ModelCase) -> None:
        self.case = case

    def model(self) -> nn.Module:
        return self.case.make()

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(*self.case.data(torch.Generator().manual_seed(list(Split).index(split))))

    def collate(self, samples: list[Any]) -> Any:
        return self.case.collate(samples)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return self.case.loss(model, batch)

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}
