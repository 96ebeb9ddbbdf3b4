"""The problem as a task. An environment variable names the data folder, because tasks take no arguments."""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from benchmarks.goodput import model_and_data
from ripieno.trainers import Split, Task, Weighted
from ripieno.trainers.data import Images

FOLDER = "RIPIENO_GOODPUT_FOLDER"


class Problem(Task):
    """A task without evaluation. Both systems are compared by their training loss."""

    def model(self) -> nn.Module:
        return model_and_data.model()

    def data(self, split: Split) -> Dataset[Any]:
        pixels, labels = model_and_data.load(Path(os.environ[FOLDER]))
        return Images(pixels, labels, 72.88, 90.0)

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        if torch.is_grad_enabled():
            _announce_once()
        return super().loss(model, batch)


@cache
def _announce_once() -> None:
    model_and_data.announce(Path(os.environ[FOLDER]))
