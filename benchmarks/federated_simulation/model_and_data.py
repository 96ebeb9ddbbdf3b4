"""The federation that all systems simulate: a hundred clients with 600 Fashion-MNIST images each.

Imports only torch and NumPy, because the baselines use it in their own environments.
"""

from __future__ import annotations

import gzip
import os
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d

FOLDER = Path("/usr/share/datasets/fashion-mnist")
CLIENTS, SAMPLES = 100, 600
A_ROUND = {"mlp": 10, "cnn": 10, "small": 50}
"""Clients per round, by model."""
BATCH, LEARNING_RATE = 32, 0.05
MODEL, ROUNDS, CORES = "MODEL", "ROUNDS", "CORES"
"""Environment variables for the model name, the number of rounds and the number of processes."""


def model_name() -> str:
    return os.environ[MODEL]


def rounds() -> int:
    return int(os.environ[ROUNDS])


def cores() -> int:
    return int(os.environ[CORES])


def clients_per_round() -> int:
    return A_ROUND[model_name()]


def model(name: str) -> nn.Module:
    """Build an MLP with 159,010 ("mlp") or 1,930 ("small") parameters, or a CNN with 1,663,370 ("cnn")."""
    if name == "small":
        return nn.Sequential(nn.Flatten(), nn.Linear(49, 32), nn.ReLU(), nn.Linear(32, 10))
    if name == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10))
    return nn.Sequential(
        nn.Conv2d(1, 32, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(3136, 512),
        nn.ReLU(),
        nn.Linear(512, 10),
    )


@cache
def data(prefix: str = "train") -> tuple[Tensor, Tensor]:
    """Load float32 images [N, 1, 28, 28] in [0, 1] (7x7 for "small") and labels. Client i's start at 600·i."""
    pixels = _read_idx(f"{prefix}-images-idx3-ubyte.gz", 16).reshape(-1, 1, 28, 28)
    labels = _read_idx(f"{prefix}-labels-idx1-ubyte.gz", 8)
    images = torch.from_numpy(pixels.copy()).float().div_(255)
    return avg_pool2d(images, 4) if model_name() == "small" else images, torch.from_numpy(labels.copy()).long()


def _read_idx(name: str, header: int) -> np.ndarray:
    return np.frombuffer(gzip.decompress((FOLDER / name).read_bytes())[header:], dtype=np.uint8)
