"""Backend-independent reading and writing of a rank's shard of the flat parameter vector.

Every backend shards parameters, singly or concatenated, into contiguous ranges. Each rank can therefore read and write
its own ranges of one vector, for any backend and world size, without an all-gather.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import nan

import torch
from torch import Tensor, optim
from torch.distributed.tensor import DTensor

from ripieno.trainers.distributed.cross_host_tensor_transfer import Owner, VectorTransfer
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import ParameterSlice


class Shards:
    """This rank's shard of the weights and optimizer state. All methods are collective.

    Args:
        optimizer: The torch optimizer that updates the shard.
        size: Number of elements P in the flat vector.
        publish: Makes newly loaded shards visible to the next forward pass.
    Attributes:
        owners: This rank's tensors, with their ranges of the flat vector.
    """

    def __init__(
        self,
        optimizer: optim.Optimizer,
        delivery: VectorTransfer,
        size: int,
        publish: Callable[[], None] = lambda: None,
    ) -> None:
        self.optimizer, self._delivery, self._size = optimizer, delivery, size
        self.publish, self.owners = publish, delivery.given

    def write(self, flat: Tensor) -> None:
        """Write the weights into this rank's ranges of the flat vector [P]."""
        with self._delivery.fill_vector(flat) as buffer:
            for owner in self._delivery.writers:
                _write(buffer, owner, owner.tensor)

    def read(self, flat: Tensor) -> None:
        """Load the weights from this rank's ranges of the flat vector."""
        buffer = self._delivery.fetch_vector(flat)
        with torch.no_grad():
            for owner in self._delivery.owners:
                self._read(buffer, owner, owner.tensor)
        self.publish()

    def describe_optimizer_state(self) -> Tensors:
        """Return meta tensors for the optimizer state: [P] for per-element state, and scalars otherwise."""
        found: dict[str, Tensor] = {}
        for owner in self._delivery.owners:
            for key, value in self.optimizer.state.get(owner.tensor, {}).items():
                shape = (self._size,) if _is_per_element(value, owner) else ()
                found.setdefault(key, torch.empty(shape, dtype=value.dtype, device="meta"))
        return found

    def write_optimizer_state(self, memory: Tensors) -> None:
        """Fill tensors like those of `describe_optimizer_state`, with zeros where no state exists yet."""
        for key, whole in sorted(memory.items()):
            values = [(owner, self.optimizer.state.get(owner.tensor, {}).get(key)) for owner in self._delivery.writers]
            if whole.dim():
                with self._delivery.fill_vector(whole) as buffer:
                    for owner, value in values:
                        _write(buffer, owner, value)
            else:
                for value in (value for _, value in values if value is not None):
                    whole.copy_(value)

    def read_optimizer_state(self, memory: Tensors) -> None:
        """Replace the optimizer state with this rank's ranges of `memory`. An empty mapping resets it."""
        self.optimizer.state.clear()
        devices = {  # where each parameter's step count is stored
            id(tensor): tensor.device if group.get("fused") or group.get("capturable") else "cpu"
            for group in self.optimizer.param_groups
            for tensor in group["params"]
        }
        for key, whole in sorted(memory.items()):
            buffer = self._delivery.fetch_vector(whole) if whole.dim() else whole
            for owner in self._delivery.owners:
                state = self.optimizer.state[owner.tensor]
                if whole.dim():
                    state[key] = torch.zeros_like(owner.tensor, requires_grad=False)
                    self._read(buffer, owner, state[key])
                else:
                    state[key] = whole.to(devices.get(id(owner.tensor), "cpu"), copy=True)

    def has_uniform_state(self) -> bool:
        """Return whether all tensors have the same state keys and step counts, as after `read_optimizer_state`."""
        states = [self.optimizer.state.get(owner.tensor, {}) for owner in self.owners]
        if any(state.keys() != states[0].keys() for state in states):
            return False
        counts = (torch.stack([state[key] for state in states]) for key, first in states[0].items() if not first.dim())
        return all(bool((values == values[0]).all()) for values in counts)

    def fill_with_nan(self) -> None:
        """Fill weights and optimizer state with NaN, to expose an overflow whose step the backend skipped."""
        with torch.no_grad():
            for owner in self._delivery.owners:
                for tensor in (owner.tensor, *self.optimizer.state.get(owner.tensor, {}).values()):
                    tensor.fill_(nan)

    def _read(self, buffer: Tensor, owner: Owner, tensor: Tensor) -> None:
        local = _view_local(tensor)
        for start, offset, size in owner.ranges:
            local[offset : offset + size].copy_(buffer[start : start + size])
        self._delivery.broadcast_if_replicated(tensor)


def iter_offsets(pieces: Iterable[ParameterSlice]) -> Iterator[int]:
    """Yield each parameter's offset in the flat vector."""
    end = 0
    for piece in pieces:
        yield end
        end += piece.size


def _view_local(tensor: Tensor) -> Tensor:
    """Return a flat view of this rank's elements of a tensor."""
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach().view(-1)


def _is_per_element(value: Tensor, owner: Owner) -> bool:
    return value.dim() > 0 and value.shape == owner.tensor.shape


def _write(flat: Tensor, owner: Owner, tensor: Tensor | None) -> None:
    """Copy an owner's tensor to its ranges. None stands for zeros."""
    for start, offset, size in owner.ranges:
        flat[start : start + size] = 0 if tensor is None else _view_local(tensor)[offset : offset + size]
