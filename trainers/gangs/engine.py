"""What trains a model that lies in several processes: one interface over DDP, FSDP and DeepSpeed."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol

from torch import Tensor, nn

from trainers.gangs.shards import Shards


class Engine(Protocol):
    """A model and its optimizer in all ranks. Each method is called in all of them, or none.

    model: the `Whole`, for passes that it learns from.
    """

    model: nn.Module
    shards: Shards

    def passes(self) -> AbstractContextManager[object]:
        """Around forward and backward passes."""

    def backward(self, loss: Tensor) -> None:
        """Adds to the gradient: the mean of the ranks'."""

    def step(self, divisor: float = 1.0) -> None:
        """Divides the gradient, clips it, steps along it, and forgets it."""
