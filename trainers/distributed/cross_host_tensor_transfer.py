"""Transfer of a flat vector in one host's shared memory to and from ranks on other hosts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from ripieno.trainers.distributed.rank_collectives import Ranks


class Range(NamedTuple):
    """`size` elements at offset `start` of the flat vector and at offset `at` of the owner's tensor."""

    start: int
    at: int
    size: int


class Owner(NamedTuple):
    """A tensor that this rank's optimizer updates, and the ranges of the flat vector that it holds."""

    tensor: Tensor
    ranges: Sequence[Range]


class VectorTransfer:
    """Moves elements between the flat vector and remote ranks. All methods are collective.

    A remote rank sends and receives its elements packed in one contiguous buffer.

    Args:
        replicated: Every rank owns all elements. Rank 0 then does the writing and broadcasts to remote ranks.
    Attributes:
        owners: This rank's owners, with ranges that index the tensors from `fetch_vector` and `fill_vector`.
        writers: The owners whose elements this rank must write.
    """

    def __init__(self, ranks: Ranks, owners: Iterable[Owner], *, replicated: bool = False) -> None:
        owners = self.given = tuple(owners)
        self._broadcasts = replicated and bool(ranks.remote_ranks)
        self.owners = tuple(_drop_ranges(owners) if replicated and not ranks.is_on_first_host else owners)
        ranges = [span for owner in self.owners for span in owner.ranges]
        self._row = sum(span.size for span in ranges)
        self._first_host_size = ranks.rank % ranks.first_host_size  # the local rank that serves this one
        self._served: Mapping[int, Sequence[Range]] = {}
        if ranks.remote_ranks:
            by_rank = ranks.all_gather_objects(ranges)
            served = ranks.remote_ranks[ranks.rank :: ranks.first_host_size] if ranks.is_on_first_host else ()
            self._served = {rank: by_rank[rank] for rank in served if any(span.size for span in by_rank[rank])}
        if not ranks.is_on_first_host:
            self.owners = tuple(_pack_ranges(self.owners))
        self.writers = () if replicated and ranks.rank else self.owners

    def broadcast_if_replicated(self, tensor: Tensor) -> None:
        """Broadcast a replicated tensor, if necessary, after its ranges were read."""
        if self._broadcasts:
            dist.broadcast(tensor, 0)

    def fetch_vector(self, flat: Tensor) -> Tensor:
        """Return the flat vector or, on a remote rank, its packed elements."""
        for rank, ranges in self._served.items():
            dist.send(torch.cat([flat[start : start + size] for start, _, size in ranges]), rank)
        if not flat.is_meta:
            return flat
        row = torch.empty(self._row, dtype=flat.dtype)
        if self._row:
            dist.recv(row, self._first_host_size)
        return row

    @contextmanager
    def fill_vector(self, flat: Tensor) -> Iterator[Tensor]:
        """Yield the flat vector or a packed buffer to write to. The vector is complete once all ranks exit."""
        if flat.is_meta:
            row = torch.empty(self._row, dtype=flat.dtype)
            yield row
            if self._row:
                dist.send(row, self._first_host_size)
            return
        yield flat
        for rank, ranges in self._served.items():
            row = torch.empty(sum(span.size for span in ranges), dtype=flat.dtype)
            dist.recv(row, rank)
            for r, part in zip(ranges, row.split([span.size for span in ranges]), strict=True):
                flat[r.start : r.start + r.size] = part


def _drop_ranges(owners: Iterable[Owner]) -> Iterator[Owner]:
    return (owner._replace(ranges=()) for owner in owners)


def _pack_ranges(owners: Iterable[Owner]) -> Iterator[Owner]:
    """Renumber the owners' ranges to index a packed buffer."""
    end = 0
    for owner in owners:
        ranges = []
        for _, offset, size in owner.ranges:
            ranges.append(Range(end, offset, size))
            end += size
        yield Owner(owner.tensor, ranges)
