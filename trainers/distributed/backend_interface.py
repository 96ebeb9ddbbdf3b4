"""The common interface of the DDP, FSDP and DeepSpeed backends."""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from ripieno.trainers.distributed.parameter_shards import Shards


@dataclass
class Backend:
    """A model and its optimizer, distributed over all ranks.

    Attributes:
        model: The wrapped `LossModule`, used for training passes.
    """

    model: nn.Module
    shards: Shards

    def free_weights(self) -> None:
        """Free the trainable weights if the backend allows it, because a replica has their values."""

    def allocate_weights(self) -> None:
        """Undo `free_weights`. The values are lost."""
