"""The processes that compute as one worker: which of them this is, and what they tell each other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from trainers.numbers.tensors import Tensors
from trainers.weights.layout import in_parts


@dataclass(frozen=True, slots=True)
class Ranks:
    """Of the default process group, which is there. device: of this one, where it computes and talks.

    near: how many of them, the first ones, are on the host where values lie; the others are far, on other hosts.
    local: a flat vector is not shared, but has only this rank's elements.
    """

    rank: int
    size: int
    device: torch.device
    near: int
    local: bool = False

    @property
    def is_near(self) -> bool:
        return self.rank < self.near

    @property
    def far(self) -> range:
        return range(self.near, self.size)

    def share(self, indices: Tensor) -> Tensor:
        """Which of these samples are this rank's: as many as every other's, or one less; maybe none."""
        return torch.tensor_split(indices, self.size)[self.rank]

    def near_share(self, vector: Tensor) -> Tensor:
        """What of a vector that lies in memory is for this rank to compute: nothing, where it is far."""
        if self.local:
            return vector
        return torch.tensor_split(vector, self.near)[self.rank] if self.is_near else vector[:0]

    def most(self, samples: int) -> int:
        """The largest share of so many samples."""
        return -(-samples // self.size)

    def total(self, numbers: Tensor) -> Tensor:
        """Their sum over all ranks, the same bits in each; float64 on the CPU."""
        summed = numbers.to(self.device, torch.float64, copy=True)
        dist.all_reduce(summed)
        return summed.cpu()

    def told(self, what: Any) -> Any:
        """What the first rank says, to all of them."""
        box = [what]
        dist.broadcast_object_list(box, device=self.device)
        return box[0]

    def shown(self, value: Tensors) -> Tensors:
        """A value that near ranks have, to all of them. Far ones know what is in parts by its form only, on "meta":
        `Shards` get and give their own part of it."""
        if not self.far:
            return value
        told = self.told(
            {name: tensor.to("meta") if in_parts(name, tensor) else tensor for name, tensor in value.items()}
            if self.rank == 0
            else None
        )
        return value if self.is_near else told

    def gathered(self, what: Any) -> list[Any]:
        """What each rank says, to all of them."""
        found: list[Any] = [None] * self.size
        dist.all_gather_object(found, what)
        return found

    def meet(self) -> None:
        """Returns once all ranks are here."""
        dist.barrier()
