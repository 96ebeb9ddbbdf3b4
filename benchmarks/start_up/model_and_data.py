"""The model and data for both systems. Imports only torch, because Ray Train's environment uses it too."""

from __future__ import annotations

import torch
from torch import Tensor, nn

WORKERS, BATCH, ROUNDS = 2, 64, 10
SAMPLES = WORKERS * BATCH * ROUNDS
LEARNING_RATE = 0.01


def model() -> nn.Module:
    """Build a CNN with 105,866 parameters."""
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=5, stride=2, padding=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 14 * 14, 32),
        nn.ReLU(),
        nn.Linear(32, 10),
    )


def data(samples: int) -> tuple[Tensor, Tensor]:
    """Return random float32 images [samples, 1, 28, 28] and int64 labels."""
    rng = torch.Generator().manual_seed(0)
    return torch.randn(samples, 1, 28, 28, generator=rng), torch.randint(10, (samples,), generator=rng)
