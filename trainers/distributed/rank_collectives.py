"""A process's position in its gang, and collectives between the gang's ranks."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from ripieno.trainers.gradient_exchange.signed_pickles import all_gather_signed, broadcast_signed
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import is_shardable


@dataclass(frozen=True, slots=True)
class Ranks:
    """This process's view of the initialized default process group.

    Attributes:
        device: The device on which this rank computes and communicates.
        first_host_size: Number of ranks, starting at 0, on the host that stores the tensors. The rest are remote.
        local: Flat vectors are not shared, and hold only this rank's elements.
        key: Signs the objects that the ranks send each other.
    """

    rank: int
    size: int
    device: torch.device
    first_host_size: int
    local: bool = False
    key: bytes = field(default=b"", repr=False)

    @property
    def is_on_first_host(self) -> bool:
        return self.rank < self.first_host_size

    @property
    def remote_ranks(self) -> range:
        return range(self.first_host_size, self.size)

    def select_samples(self, indices: Tensor) -> Tensor:
        """Return this rank's samples, possibly none. Counts differ by at most one between ranks."""
        return torch.tensor_split(indices, self.size)[self.rank]

    def split_step(self, indices: Tensor, micro_batch_size: int | None) -> list[Tensor]:
        """Return this rank's micro-batches of a step. Every rank gets the same number, so some may be empty."""
        passes = -(-self.count_largest_share(len(indices)) // (micro_batch_size or len(indices)))
        return list(torch.tensor_split(self.select_samples(indices), passes))

    def slice_shared_vector(self, vector: Tensor) -> Tensor:
        """Return this rank's slice of a vector in shared memory; empty on a remote rank."""
        if self.local:
            return vector
        return torch.tensor_split(vector, self.first_host_size)[self.rank] if self.is_on_first_host else vector[:0]

    def count_largest_share(self, samples: int) -> int:
        """Return the largest number of samples that any rank gets."""
        return -(-samples // self.size)

    def all_reduce_sum(self, values: Tensor) -> Tensor:
        """Sum over all ranks. The result is float64 on the CPU and bit-identical on every rank."""
        summed = values.to(self.device, torch.float64, copy=True)
        dist.all_reduce(summed)
        return summed.cpu()

    def broadcast_object(self, value: Any) -> Any:
        """Broadcast an object from rank 0."""
        return broadcast_signed(self.key, value, device=self.device)

    def broadcast_tensors(self, value: Tensors) -> Tensors:
        """Broadcast tensors to remote ranks. Sharded ones arrive as meta tensors; `Shards` transfers their data."""
        if not self.remote_ranks:
            return value
        broadcast = self.broadcast_object(
            {name: tensor.to("meta") if is_shardable(name, tensor) else tensor for name, tensor in value.items()}
            if self.rank == 0
            else None
        )
        return value if self.is_on_first_host else broadcast

    def all_gather_objects(self, value: Any) -> list[Any]:
        """All-gather an object."""
        return all_gather_signed(self.key, value)

    def barrier(self) -> None:
        """Wait for all ranks."""
        dist.barrier()
