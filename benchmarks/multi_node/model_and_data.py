"""The model and data of all systems. It imports only torch, so that peers can use it in their own environments."""

from __future__ import annotations

import time
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

LAYERS, FEATURES, CLASSES = 8, 8, 4
BATCH_SIZE = 2  # real arithmetic is kept small: all hosts share the machine's cores
LEARNING_RATE = 1e-4  # of AdamW
BACKWARD_SHARE = 2 / 3
SLOWDOWN = "slowdown"
"""A file in a host's TMPDIR with the factor by which compute takes longer on that host."""


class _Sleep(torch.autograd.Function):
    """The identity, which takes a given time in forward and backward together."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, seconds: float) -> Tensor:
        ctx.seconds = seconds
        time.sleep(seconds * (1 - BACKWARD_SHARE))
        return hidden.clone()

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        time.sleep(ctx.seconds * BACKWARD_SHARE)
        return gradient, None


class SleepingMlp(nn.Module):
    """A residual MLP whose layers sleep in place of a GPU's work. A layer's gradient is ready after its sleep.

    Args:
        parameters: Approximate number of parameters.
        compute_s: Sleep of one forward and backward pass in training mode.
    """

    def __init__(self, parameters: int, compute_s: float) -> None:
        super().__init__()
        width = round((parameters / LAYERS) ** 0.5)
        self.compute_s = compute_s
        self.stem = nn.Linear(FEATURES, width)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS))
        self.head = nn.Linear(width, CLASSES)

    def forward(self, inputs: Tensor) -> Tensor:
        layer_s = self.compute_s * _read_slowdown() / LAYERS if self.training else 0.0
        hidden = self.stem(inputs)
        for layer in self.layers:
            hidden = hidden + _Sleep.apply(layer(hidden), layer_s).tanh()
        logits: Tensor = self.head(hidden)
        return logits


def make_data(samples: int) -> TensorDataset:
    """Return random features, labelled by the largest of the first few."""
    inputs = torch.randn(samples, FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :CLASSES].argmax(1))


def _read_slowdown() -> float:
    try:
        return float(Path(gettempdir(), SLOWDOWN).read_text() or 1)
    except FileNotFoundError:
        return 1.0
