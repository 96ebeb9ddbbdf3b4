"""Buckets: the parts in which a gradient is exchanged, in the order in which backward produces them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.fixed_point_gradients import BLOCK

SMALLEST, LARGEST = 1 << 21, 1 << 23
"""Elements of a full bucket."""

BUCKETS = 8
"""Target number of buckets per model, within those size limits."""


class Segment(NamedTuple):
    """`size` elements of one parameter, and their offsets in the parameter, the flat vector and the bucket."""

    parameter: int
    size: int
    in_parameter: int
    in_flat: int
    in_bucket: int


class Bucket(NamedTuple):
    """Segments, each padded with zeros to whole blocks. One segment of whole blocks is exchanged without copies."""

    segments: Sequence[Segment]
    blocks: int

    def pack(self, gradients: Sequence[Tensor | None], dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return this bucket's part of the flat gradients, [blocks, BLOCK], maybe as a view. None counts as zeros."""
        zeros, parts = torch.zeros(BLOCK, dtype=dtype, device=device), list[Tensor]()
        for parameter, size, in_parameter, _, _ in self.segments:
            gradient = gradients[parameter]
            values = zeros[:1].expand(size) if gradient is None else gradient[in_parameter : in_parameter + size]
            parts.append(values.to(device, dtype))
            if size % BLOCK:
                parts.append(zeros[size % BLOCK :])
        return (torch.cat(parts) if len(parts) > 1 else parts[0]).view(-1, BLOCK)

    def allocate(self, flat: Tensor, dtype: torch.dtype) -> Tensor:
        """Return memory for this bucket's result, [blocks, BLOCK]: its place in the flat vector if it fits there."""
        first = self.segments[0]
        if first.size == self.blocks * BLOCK and flat.dtype is dtype:
            return flat[first.in_flat : first.in_flat + first.size].view(-1, BLOCK)
        return flat.new_empty(self.blocks, BLOCK, dtype=dtype)

    def unpack(self, packed: Tensor, flat: Tensor) -> None:
        """Copy a packed tensor to its places in the flat vector, unless it is there already."""
        targets = [flat[segment.in_flat : segment.in_flat + segment.size] for segment in self.segments]
        if packed.data_ptr() != targets[0].data_ptr():
            sources = [packed.view(-1)[s.in_bucket : s.in_bucket + s.size] for s in self.segments]
            torch._foreach_copy_(targets, sources)


@lru_cache(maxsize=1)
def plan_buckets(sizes: tuple[int, ...], capacity: int = 0) -> Sequence[Bucket]:
    """Divide parameters of these sizes into buckets, the last parameter first.

    The whole blocks of a large parameter get buckets of their own. Everything else shares buckets.
    `capacity` overrides the elements of a full bucket, up to LARGEST.
    """
    start = sum(sizes)
    capacity = min(capacity or max(start // BUCKETS, SMALLEST), LARGEST)
    buckets: list[Bucket] = []
    shared: list[Segment] = []
    filled = 0
    for parameter, size in reversed(list(enumerate(sizes))):
        start -= size
        blocks = size // BLOCK if 2 * size >= capacity else 0
        pieces = -(-blocks * BLOCK // capacity)
        for first, last in pairwise(blocks * piece // max(pieces, 1) for piece in range(pieces + 1)):
            segment = Segment(parameter, (last - first) * BLOCK, first * BLOCK, start + first * BLOCK, 0)
            buckets.append(Bucket([segment], last - first))
        if rest := size - blocks * BLOCK:
            shared.append(Segment(parameter, rest, size - rest, start + size - rest, filled))
            filled += -(-rest // BLOCK) * BLOCK
        if 2 * filled >= capacity:
            buckets.append(Bucket(shared, filled // BLOCK))
            shared, filled = [], 0
    return [*buckets, Bucket(shared, filled // BLOCK)] if shared else buckets
