"""Model cases as tasks that a spec can name."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno.trainers import Split, Task
from tests.zoo.model_case import SAMPLES, Animal, Cage

FAMILIES = ("vision", "sequences", "frozen_and_tied", "parametrized", "custom_losses", "stateful_modules", "language")


def named(name: str) -> Animal:
    families = (import_module(f"tests.zoo.families.{family}") for family in FAMILIES)
    return next(animal for family in families for animal in family.ANIMALS if animal.name == name)


class Zoo(Task):
    """The task of whichever case `model` is asked for. A sample is an index into that case's data."""

    def model(self, animal: str = "") -> nn.Module:
        self._cage = Cage(named(animal))
        return self._cage.model()

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(torch.arange(SAMPLES))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        samples = self._cage.data(Split.TRAIN)
        return self._cage.loss(model, self._cage.collate([samples[number] for number in batch[0]]))

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class Caged(Cage):
    """The task of the case named by `case_name`."""

    animal_name: str

    def __init__(self) -> None:
        super().__init__(named(self.animal_name))


class AssignedAnew(Caged):
    animal_name = "buffers assigned anew"


class Codebook(Caged):
    animal_name = "codebook"


class Experts(Caged):
    animal_name = "experts"


class MergedInEval(Caged):
    animal_name = "merged in eval"


class HeadAlone(Caged):
    animal_name = "head alone"


class NothingFrozen(HeadAlone):
    """The same model without frozen parameters."""

    def model(self) -> nn.Module:
        return super().model().requires_grad_(True)


class FrozenNorm(Caged):
    animal_name = "frozen batch norm"


class WithoutPart(Caged):
    animal_name = "state_dict without a trained part"


class Counting(Caged):
    animal_name = "extra state, a tensor"


class Quantised(Caged):
    animal_name = "quantised by channel"


class Wide(Cage):
    """A random frozen body of variable width under a trained head, for architecture search."""

    def __init__(self) -> None:
        super().__init__(named("head alone"))

    def model(self, width: int = 5) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 3))
        model[0].requires_grad_(False)
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss: Tensor = nn.functional.cross_entropy(model(batch[0]), batch[1])
        return loss + 0.0 * torch.rand(())
