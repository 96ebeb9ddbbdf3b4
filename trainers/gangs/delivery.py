"""A flat vector lies in the memory of one host: ranks there see it, those on others are sent their numbers of it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from trainers.gangs.ranks import Ranks


class Range(NamedTuple):
    """`size` numbers: in the flat vector from `start` on, in the owner's tensor from `at` on."""

    start: int
    at: int
    size: int


class Owner(NamedTuple):
    """A tensor that the optimizer steps in this rank, and what of the flat vector is in it."""

    tensor: Tensor
    ranges: Sequence[Range]


class Delivery:
    """Between the vector and far ranks, which have their numbers in a row. Every method is called in all ranks at once.

    owners: of this rank, with the ranges by which they find themselves in what `fetched` and `filled` give.
    writers: those of them whose numbers are this rank's to write.
    alike: every rank owns all. One then writes, and far ones are told by it, so that each host is sent them once.
    """

    def __init__(self, ranks: Ranks, owners: Iterable[Owner], *, alike: bool = False) -> None:
        owners = self.given = tuple(owners)
        self._told = alike and bool(ranks.far)
        self.owners = tuple(_without_ranges(owners) if alike and not ranks.is_near else owners)
        ranges = [one for owner in self.owners for one in owner.ranges]
        self._row = sum(one.size for one in ranges)
        self._near = ranks.rank % ranks.near  # who serves it
        self._served: Mapping[int, Sequence[Range]] = {}
        if ranks.far:
            of_each = ranks.gathered(ranges)
            served = ranks.far[ranks.rank :: ranks.near] if ranks.is_near else ()
            self._served = {rank: of_each[rank] for rank in served if any(one.size for one in of_each[rank])}
        if not ranks.is_near:
            self.owners = tuple(_in_a_row(self.owners))
        self.writers = () if alike and ranks.rank else self.owners

    def complete(self, tensor: Tensor) -> None:
        """After its ranges were read."""
        if self._told:
            dist.broadcast(tensor, 0)

    def fetched(self, flat: Tensor) -> Tensor:
        """The vector, or this rank's row of it."""
        for rank, ranges in self._served.items():
            dist.send(torch.cat([flat[start : start + size] for start, _, size in ranges]), rank)
        if not flat.is_meta:
            return flat
        row = torch.empty(self._row, dtype=flat.dtype)
        if self._row:
            dist.recv(row, self._near)
        return row

    @contextmanager
    def filled(self, flat: Tensor) -> Iterator[Tensor]:
        """The vector, or a row, to be written to: once this is left in all ranks, all is in the vector."""
        if flat.is_meta:
            row = torch.empty(self._row, dtype=flat.dtype)
            yield row
            if self._row:
                dist.send(row, self._near)
            return
        yield flat
        for rank, ranges in self._served.items():
            row = torch.empty(sum(one.size for one in ranges), dtype=flat.dtype)
            dist.recv(row, rank)
            for one, part in zip(ranges, row.split([one.size for one in ranges]), strict=True):
                flat[one.start : one.start + one.size] = part


def _without_ranges(owners: Iterable[Owner]) -> Iterator[Owner]:
    return (owner._replace(ranges=()) for owner in owners)


def _in_a_row(owners: Iterable[Owner]) -> Iterator[Owner]:
    """As if nothing were between their numbers."""
    end = 0
    for owner in owners:
        ranges = []
        for _, at, size in owner.ranges:
            ranges.append(Range(end, at, size))
            end += size
        yield Owner(owner.tensor, ranges)
