"""Which numbers of a model's flat vector lie in this rank, whatever engine put them there, and how they come and go.

Every engine shards a parameter, or all of them in a row, into contiguous ranges: so ranks of any engine and any number
read and write their own ranges of one vector, and nothing is gathered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from math import nan

import torch
from torch import Tensor, optim
from torch.distributed.tensor import DTensor

from trainers.gangs.delivery import Delivery, Owner, Range
from trainers.numbers.tensors import Tensors
from trainers.weights.layout import Piece


class Shards:
    """The weights of this rank and what its optimizer remembers of them. Every method is called in all ranks at once.

    optimizer: the one of torch that steps them. size: P, numbers of the flat vector.
    owners: with their ranges of the whole vector. publish: has the next forward pass see what lies in the parts.
    """

    def __init__(
        self,
        optimizer: optim.Optimizer,
        delivery: Delivery,
        size: int,
        publish: Callable[[], None] = lambda: None,
    ) -> None:
        self.optimizer, self._delivery, self._size = optimizer, delivery, size
        self.publish, self.owners = publish, delivery.given

    def write(self, flat: Tensor) -> None:
        """The weights, into this rank's ranges of the vector [P]."""
        with self._delivery.filled(flat) as there:
            for owner in self._delivery.writers:
                _write(there, owner, owner.tensor)

    def read(self, flat: Tensor) -> None:
        """The weights, from this rank's ranges."""
        there = self._delivery.fetched(flat)
        with torch.no_grad():
            for owner in self._delivery.owners:
                self._read(there, owner, owner.tensor)
        self.publish()

    def remembered(self) -> Tensors:
        """What the optimizer remembers, as names, shapes and dtypes: a vector [P] for what there is of each number."""
        found: dict[str, Tensor] = {}
        for owner in self._delivery.owners:
            for key, value in self.optimizer.state.get(owner.tensor, {}).items():
                shape = (self._size,) if _is_of_each(value, owner) else ()
                found.setdefault(key, torch.empty(shape, dtype=value.dtype, device="meta"))
        return found

    def write_memory(self, memory: Tensors) -> None:
        """Into this rank's ranges of tensors like `remembered`; zeros, where an owner was never stepped."""
        for key, whole in sorted(memory.items()):
            values = [(owner, self.optimizer.state.get(owner.tensor, {}).get(key)) for owner in self._delivery.writers]
            if whole.dim():
                with self._delivery.filled(whole) as there:
                    for owner, value in values:
                        _write(there, owner, torch.zeros_like(owner.tensor) if value is None else value)
            else:
                for value in (value for _, value in values if value is not None):
                    whole.copy_(value)

    def read_memory(self, memory: Tensors) -> None:
        """From this rank's ranges, in place of whatever the optimizer remembered; nothing: it begins anew."""
        self.optimizer.state.clear()
        for key, whole in sorted(memory.items()):
            there = self._delivery.fetched(whole) if whole.dim() else whole
            for owner in self._delivery.owners:
                state = self.optimizer.state[owner.tensor]
                if whole.dim():
                    state[key] = torch.zeros_like(owner.tensor, requires_grad=False)
                    self._read(there, owner, state[key])
                else:
                    state[key] = whole.clone()

    def spoil(self) -> None:
        """Makes all NaN, as a step along a gradient that overflowed does, for an engine that leaves such a step out."""
        with torch.no_grad():
            for owner in self._delivery.owners:
                for tensor in (owner.tensor, *self.optimizer.state.get(owner.tensor, {}).values()):
                    tensor.fill_(nan)

    def _read(self, there: Tensor, owner: Owner, tensor: Tensor) -> None:
        numbers = _numbers(tensor)
        for start, at, size in owner.ranges:
            numbers[at : at + size].copy_(there[start : start + size])
        self._delivery.complete(tensor)


def in_a_row(tensor: Tensor, pieces: Iterable[Piece], rank: int, ranks: int) -> Owner:
    """All pieces as one vector, of which each rank has an equal part; the last ones may be padded."""
    size, part = sum(piece.size for piece in pieces), tensor.numel()
    assert part * ranks >= size, f"{ranks} parts of {part} do not hold {size}"
    start = min(rank * part, size)
    return Owner(tensor, (Range(start, 0, min(part, size - start)),))


def starts(pieces: Iterable[Piece]) -> Iterator[int]:
    """Where each begins in the flat vector."""
    end = 0
    for piece in pieces:
        yield end
        end += piece.size


def _numbers(tensor: Tensor) -> Tensor:
    """Those that lie in this rank, in one dimension, not copied."""
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach().view(-1)


def _is_of_each(value: Tensor, owner: Owner) -> bool:
    return value.dim() > 0 and value.shape == owner.tensor.shape


def _write(flat: Tensor, owner: Owner, tensor: Tensor) -> None:
    numbers = _numbers(tensor)
    for start, at, size in owner.ranges:
        flat[start : start + size].copy_(numbers[at : at + size])
