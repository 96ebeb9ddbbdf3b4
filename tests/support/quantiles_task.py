"""A quantile regression task with input-dependent noise."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Split, Task

SAMPLES = {Split.TRAIN: 300, Split.VALIDATION: 400, Split.TEST: 2000}


class Demand(Task):
    """The first and last outputs should enclose 90% of the targets."""

    quantiles = (0.05, 0.5, 0.95)

    def model(self, width: int = 8) -> nn.Module:
        return nn.Sequential(nn.Linear(2, width), nn.ReLU(), nn.Linear(width, 3))

    def data(self, split: Split) -> Dataset[Any]:
        draw = torch.Generator().manual_seed(list(SAMPLES).index(split))
        inputs = torch.rand(SAMPLES[split], 2, generator=draw)
        noise = torch.randn(SAMPLES[split], generator=draw)
        return TensorDataset(inputs, 3 * inputs[:, 0] + (0.2 + inputs[:, 1]) * noise)
