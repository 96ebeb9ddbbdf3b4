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
