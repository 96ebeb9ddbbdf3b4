"""Runs of a few steps on 100,000 samples."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

import ripieno
from ripieno.data import ArrowData

SIZES = {"train": 100_000, "validation": 1_000, "test": 1_000}
STEPS = {"workers": 1, "max_steps": 2}
SEARCH = {"workers": 1, "method": "grid", "epochs": 0.002, "space": {"optimizer.lr": {"choice": [0.01, 0.02]}}}
SPECS: Mapping[str, Mapping[str, Any]] = {
    "train, decoded samples, 12M parameters": {
        "task": f"{__name__}:Decoded",
        "train": STEPS | {"model": {"width": 3000}},
    },
    "train, table with transformed targets": {"task": f"{__name__}:Prices", "train": STEPS},
    "federate, with a proxy set": {
        "task": f"{__name__}:Decoded",
        "federate": {"workers": 1, "clients": 1000, "clients_per_round": 2, "rounds": 1, "partition": "iid"},
    },
    "search, then merge": {
        "task": f"{__name__}:Decoded",
        "search": SEARCH | {"trials": 2, "keep": 2},
        "then": [{"merge": {"workers": 1, "method": "uniform"}}],
    },
}


class EncodedSamples(Dataset[tuple[Tensor, int]]):
    """Samples that take about as long to read as small images, so that the check of a large split uses its budget."""

    def __init__(self, split: str) -> None:
        self._split = [*SIZES].index(split)
        self.targets = [index % 10 for index in range(SIZES[split])]

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        np.save(file := io.BytesIO(), np.random.default_rng([self._split, index]).random(1024, np.float32))
        return torch.from_numpy(np.load(io.BytesIO(file.getvalue()))), self.targets[index]


class Decoded(ripieno.Task):
    def model(self, width: int = 64) -> nn.Module:
        layers = [nn.Linear(1024, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(width, 10))

    def data(self, split: ripieno.Split) -> Any:
        return EncodedSamples(split)


class Prices(ripieno.Task):
    def model(self) -> nn.Module:
        return nn.Linear(8, 1)

    def data(self, split: ripieno.Split) -> Any:
        return ArrowData(f"{split}.parquet", [[*"abcdefgh"], ["price"]], lambda x, y: (x * 2, y.log()), "cache")

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return nn.functional.mse_loss(model(batch[0]), batch[1])


def write_tables() -> None:
    """Write the files of `Prices` to the working directory."""
    for seed, (split, size) in enumerate(SIZES.items()):
        rows = np.random.default_rng(seed).random((size, 9)) + 1
        pd.DataFrame(rows, columns=[*"abcdefgh", "price"]).to_parquet(f"{split}.parquet")
