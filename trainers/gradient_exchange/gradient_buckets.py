"""Buckets: the parts in which a gradient is exchanged, in the order in which backward produces them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, lru_cache
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.fixed_point_gradients import BLOCK

SMALLEST, LARGEST = 1 << 21, 1 << 23
"""Elements of a full bucket."""

BUCKETS = 8
"""Target number of buckets per model, within those size limits."""

TILE = 1 << 17
"""Elements of a bucket that a CPU converts at a time, so that the operators of one conversion share its cache."""


class Segment(NamedTuple):
    """`size` elements of one parameter, and their offsets in the parameter and in the flat vector."""

    parameter: int
    size: int
    in_parameter: int
    in_flat: int

    def cut(self, start: int, stop: int) -> Segment:
        """Return a range of these elements."""
        return Segment(self.parameter, stop - start, self.in_parameter + start, self.in_flat + start)


class Bucket(NamedTuple):
    """Segments, each padded with zeros to whole blocks. One segment of whole blocks is exchanged without copies."""

    segments: tuple[Segment, ...]
    blocks: int

    def pack(
        self, gradients: Sequence[Tensor | None], dtype: torch.dtype, device: torch.device, out: Tensor | None = None
    ) -> Tensor:
        """Return this bucket's part of the flat gradients, [blocks, BLOCK]. None counts as zeros.

        The result is a view of a gradient if possible, and may otherwise be `out`.
        """
        parts = []
        make_zeros = cache(lambda size: torch.zeros(size, dtype=dtype, device=device))
        for parameter, size, in_parameter, _ in self.segments:
            values = gradients[parameter]
            if values is None:
                values = make_zeros(1).expand(size)
            elif values.numel() != size:
                values = values[in_parameter : in_parameter + size]
            parts.append(values.to(device, dtype))
            if size % BLOCK:
                parts.append(make_zeros(-size % BLOCK))
        if len(parts) == 1:
            return parts[0].view(-1, BLOCK)
        return torch.cat(parts, out=None if out is None else out.view(-1)).view(-1, BLOCK)

    def view_in(self, flat: Tensor, dtype: torch.dtype) -> Tensor | None:
        """Return this bucket's place in the flat vector, [blocks, BLOCK]; None if it has several, or another dtype."""
        first = self.segments[0]
        if first.size != self.blocks * BLOCK or flat.dtype is not dtype:
            return None
        return flat[first.in_flat : first.in_flat + first.size].view(-1, BLOCK)

    def unpack(self, packed: Tensor, flat: Tensor) -> None:
        """Copy a packed tensor to its places in the flat vector, unless it is there already."""
        targets = [flat[segment.in_flat : segment.in_flat + segment.size] for segment in self.segments]
        if packed.data_ptr() != targets[0].data_ptr():
            sizes = [size for segment in self.segments for size in (segment.size, -segment.size % BLOCK)]
            torch._foreach_copy_(targets, packed.view(-1).split_with_sizes(sizes)[::2])


def _join_segments(segments: Sequence[Segment]) -> Bucket:
    return Bucket(tuple(segments), sum(-(-segment.size // BLOCK) for segment in segments))


@lru_cache(maxsize=4096)
def split_into_tiles(bucket: Bucket) -> Sequence[Bucket]:
    """Divide a bucket into consecutive parts. The whole blocks of a large segment are parts that need no packing."""
    tiles: list[Bucket] = []
    small: list[Segment] = []
    for segment in bucket.segments:
        whole = segment.size // BLOCK * BLOCK if segment.size >= TILE else 0
        if whole and small:
            tiles.append(_join_segments(small))
            small = []
        tiles += [_join_segments([segment.cut(start, min(start + TILE, whole))]) for start in range(0, whole, TILE)]
        if whole < segment.size:
            small.append(segment.cut(whole, segment.size))
    return [*tiles, _join_segments(small)] if small else tiles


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
        whole = Segment(parameter, size, 0, start)
        blocks = size // BLOCK if 2 * size >= capacity else 0
        pieces = -(-blocks * BLOCK // capacity)
        for first, last in pairwise(blocks * piece // max(pieces, 1) for piece in range(pieces + 1)):
            buckets.append(_join_segments([whole.cut(first * BLOCK, last * BLOCK)]))
        if rest := size - blocks * BLOCK:
            shared.append(whole.cut(size - rest, size))
            filled += -(-rest // BLOCK) * BLOCK
        if 2 * filled >= capacity:
            buckets.append(_join_segments(shared))
            shared, filled = [], 0
    return [*buckets, _join_segments(shared)] if shared else buckets
