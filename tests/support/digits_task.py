"""A small real task: an MLP on scikit-learn's digits, which trains in seconds.

The data are read without importing scikit-learn, which would take longer than most runs.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn, tensor
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Split, Task, Weighted

SKLEARN = find_spec("sklearn")
assert SKLEARN is not None
assert SKLEARN.origin is not None
FILE = Path(SKLEARN.origin).parent / "datasets" / "data" / "digits.csv.gz"
PARTS = {Split.TRAIN: slice(0, 1200), Split.VALIDATION: slice(1200, 1400), Split.TEST: slice(1400, None)}
BATCH_S = 1.0


@cache
def _digits() -> Tensor:
    """Return float32 [samples, 65] with the class last. Cached, because reading takes longer than a short run."""
    return tensor(np.loadtxt(FILE, delimiter=",")).float()


class Digits(Task):
    """64 inputs in [0, 1], 10 classes; 1,200 training samples."""

    def model(self, width: int = 32) -> nn.Module:
        return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

    def data(self, split: Split) -> Dataset[Any]:
        digits = _digits()[PARTS[split]]
        return TensorDataset(digits[:, :-1] / 16, digits[:, -1].long())


class MixedDigits(Digits):
    """Adds BatchNorm, a counter, dropout, a tied layer and an unused parameter."""

    def model(self, width: int = 32) -> nn.Module:
        twice = nn.Linear(width, width)
        layers = (nn.Linear(64, width), nn.BatchNorm1d(width), twice, nn.ReLU(), nn.Dropout(0.1), twice)
        model = nn.Sequential(*layers, nn.Linear(width, 10))
        model.unused = nn.Parameter(tensor([1.0]))
        return model


class PacedDigits(Digits):
    """Each batch takes BATCH_S longer while the file named by the variable PACED_WHILE exists."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        if Path(os.environ.get("PACED_WHILE", "")).is_file():
            time.sleep(BATCH_S)
        return super().loss(model, batch)


class HangingDigits(Digits):
    """The first process to find the file named by the variable HANG_ONCE deletes it and hangs."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        with suppress(FileNotFoundError):
            Path(os.environ["HANG_ONCE"]).unlink()
            while True:
                time.sleep(1)
        return super().loss(model, batch)
