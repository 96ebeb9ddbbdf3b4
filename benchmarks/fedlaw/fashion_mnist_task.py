"""The task and the clients' settings with which the rules are compared."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import nn

from ripieno.trainers import Split, Task
from ripieno.trainers.data import Images, digits, fashion_mnist

FOLDER = Path("/usr/share/datasets/fashion-mnist")
CLIENTS = 20
SAMPLES = 10_000
OPTIMIZER: Mapping[str, Any] = {"name": "sgd", "momentum": 0.9, "weight_decay": 5e-4}
LR = 0.05
DECAY = 0.99


class MLP(Task):
    """A 784-200-200-10 MLP on 10,000 images in [0, 1]. Falls back to digits if Fashion-MNIST is not installed."""

    def model(self) -> nn.Module:
        inputs = 784 if FOLDER.is_dir() else 64
        return nn.Sequential(
            nn.Flatten(), nn.Linear(inputs, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10)
        )

    def data(self, split: Split) -> Images:
        images = fashion_mnist(split, FOLDER) if FOLDER.is_dir() else digits(split)
        limit = SAMPLES if split is Split.TRAIN else len(images)
        return Images(images.pixels[:limit], images.labels[:limit], 0.0, 255.0 if FOLDER.is_dir() else 16.0)
