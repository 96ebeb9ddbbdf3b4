"""Model cases as tasks that a spec can name."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from ripieno.trainers import Split, Task
from tests.trainers.zoo.model_case import SAMPLES, CaseTask, ModelCase

FAMILIES = ("vision", "sequences", "frozen_and_tied", "parametrized", "custom_losses", "stateful_modules", "language")


def find_case(name: str) -> ModelCase:
    families = (import_module(f"tests.trainers.zoo.families.{family}") for family in FAMILIES)
    return next(case for family in families for case in family.CASES if case.name == name)


class Zoo(Task):
    """The task of whichever case `model` is asked for. A sample is an index into that case's data."""

    def model(self, case: str = "") -> nn.Module:
        self._task = CaseTask(find_case(case))
        return self._task.model()

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(torch.arange(SAMPLES))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        samples = self._task.data(Split.TRAIN)
        return self._task.loss(model, self._task.collate([samples[number] for number in batch[0]]))

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class NamedCase(CaseTask):
    """The task of the case named by `case_name`."""

    case_name: str

    def __init__(self) -> None:
        super().__init__(find_case(self.case_name))


class ReassignedBuffers(NamedCase):
    case_name = "reassigned buffers"


class Codebook(NamedCase):
    case_name = "codebook"


class Experts(NamedCase):
    case_name = "experts"


class MergedInEval(NamedCase):
    case_name = "merged in eval"


class HeadOnly(NamedCase):
    case_name = "head only"


class NothingFrozen(HeadOnly):
    """The same model without frozen parameters."""

    def model(self) -> nn.Module:
        return super().model().requires_grad_(True)


class FrozenNorm(NamedCase):
    case_name = "frozen batch norm"


class PartialStateDict(NamedCase):
    case_name = "state_dict omits a trained part"


class Counting(NamedCase):
    case_name = "extra state, a tensor"


class Quantized(NamedCase):
    case_name = "per-channel QAT"


class Wide(CaseTask):
    """A random frozen body of variable width under a trained head, for architecture search."""

    def __init__(self) -> None:
        super().__init__(find_case("head only"))

    def model(self, width: int = 5) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, width), nn.Tanh(), nn.Linear(width, 3))
        model[0].requires_grad_(False)
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss: Tensor = nn.functional.cross_entropy(model(batch[0]), batch[1])
        return loss + 0.0 * torch.rand(())
