"""The common interface of the DDP, FSDP and DeepSpeed backends."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol

from torch import Tensor, nn

from ripieno.trainers.distributed.parameter_shards import Shards


class Backend(Protocol):
    """A model and its optimizer, distributed over all ranks. All methods are collective.

    Attributes:
        model: The wrapped `LossModule`, used for training passes.
    """

    model: nn.Module
    shards: Shards

    def pass_context(self) -> AbstractContextManager[object]:
        """Return the context manager for forward and backward passes."""

    def backward(self, loss: Tensor) -> None:
        """Accumulate the gradient, averaged over the ranks."""

    def step(self, divisor: float = 1.0) -> None:
        """Divide the gradient by `divisor`, clip it, take an optimizer step and zero the gradient."""
