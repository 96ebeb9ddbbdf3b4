"""The task of the stored runs: a model so small that a whole run takes a few kilobytes. Every release imports it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from trainers import Split, Task

SAMPLES = {Split.TRAIN: range(240), Split.VALIDATION: range(240, 300), Split.TEST: range(300, 360)}


class Tiny(Task):
    """Three classes: which of the first three of six inputs is the largest. The data are exact on every CPU."""

    def model(self, width: int = 8) -> nn.Module:
        return nn.Sequential(nn.Linear(6, width), nn.ReLU(), nn.Linear(width, 3))

    def data(self, split: Split) -> Dataset[Any]:
        numbers = torch.tensor(SAMPLES[split])[:, None] * 6 + torch.arange(6)
        inputs = ((97 * numbers**3 + 7 * numbers) % 4099 - 2048) / 2048
        return TensorDataset(inputs, inputs[:, :3].argmax(dim=1))


class AtSite(Tiny):
    folder = Path()  # a site sets it to its `--data`


def bowl(config):
    return {"loss": (config["x"] - 2) ** 2}


class Paced(Tiny):
    """While the file `pace` exists, training is slow, and creates `reached` once it is well under way."""

    calls = 0

    def loss(self, model: nn.Module, batch: Any) -> Any:
        self.calls += 1
        if Path("pace").exists():
            time.sleep(0.1)
            if self.calls > 30:
                Path("reached").touch()
        return super().loss(model, batch)
