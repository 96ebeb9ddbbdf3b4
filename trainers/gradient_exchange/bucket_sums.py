"""The all-reduce of one bucket of a Task's gradients, as scaled integers or as floating-point numbers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.fixed_point_gradients import BLOCK, choose_format
from ripieno.trainers.gradient_exchange.gradient_buckets import Bucket, split_into_tiles
from ripieno.trainers.gradient_exchange.process_group import Group

WireDtype: TypeAlias = Literal["int32", "float32", "bfloat16"]


class Term(NamedTuple):
    """A gradient's part of a bucket, tile by tile, and its share of the mean."""

    tiles: Sequence[Tensor]
    share: float


class BucketSum:
    """One member's side of a bucket's sum. Every member creates it, adds its own gradients, and starts it.

    A tile is converted from the gradient's memory straight into the tensor that is sent, and from there into the mean.
    Only small parameters are packed first. On an accelerator, where each operator costs a launch, a bucket is one tile.

    Args:
        mean: The flat vector that receives the result. It may be the memory of the first gradient.
    """

    def __init__(self, bucket: Bucket, mean: Tensor, group: Group) -> None:
        self._mean = mean
        self._group = group
        self._format = choose_format(mean.dtype)
        self._tiles = split_into_tiles(bucket) if mean.is_cpu else [bucket]
        self._terms: list[Term] = []
        place = bucket.view_in(mean, self._format.floating)
        self._sent = mean.new_empty(bucket.blocks, BLOCK, dtype=self._format.floating) if place is None else place
        self._slots = self._split(self._sent)

    def add(self, gradients: Sequence[Tensor | None], share: float) -> None:
        """Include a gradient, given as that of each parameter. It is only read."""
        slots = [None] * len(self._tiles) if self._terms else self._slots
        pairs = zip(self._tiles, slots, strict=True)
        tiles = [tile.pack(gradients, self._format.floating, self._mean.device, slot) for tile, slot in pairs]
        self._terms.append(Term(tiles, share))

    def start(self, wire_dtype: WireDtype, counted: int) -> Callable[[], None]:
        """Start the all-reduce, and return a function that waits for it and writes the result into the mean.

        Args:
            wire_dtype: With "int32", the bits do not depend on the group. "float32" needs fewer passes, and one
                collective instead of two. "bfloat16" also halves the bytes. Float64 gradients keep their width, except
                in "bfloat16".
            counted: The number of gradients on all members.
        """
        if wire_dtype != "int32":
            finish = self._start_floats(halves=wire_dtype == "bfloat16")
        else:
            finish = self._start_broadcast() if counted == 1 else self._start_integers()
        self._terms = []
        return finish

    def _start_floats(self, *, halves: bool) -> Callable[[], None]:
        if not self._terms:
            self._sent.zero_()
        for number, (tiles, share) in enumerate(self._terms):
            for blocks, slot in zip(tiles, self._slots, strict=True):
                if number:
                    slot.add_(blocks, alpha=share)
                else:
                    torch.mul(blocks, share, out=slot)
        wait = self._group.start_sum(self._sent.bfloat16() if halves else self._sent)
        return partial(_unpack, self._tiles, wait, self._mean)

    def _start_broadcast(self) -> Callable[[], None]:
        """Send a single gradient unchanged, by adding its bit patterns to the other members' zeros."""
        if self._terms:
            torch._foreach_copy_(list(self._slots), list(self._terms[0].tiles))
        else:
            self._sent.zero_()
        wait = self._group.start_sum(self._sent.view(self._format.integer))
        return partial(_unpack, self._tiles, lambda: wait().view(self._format.floating), self._mean)

    def _start_integers(self) -> Callable[[], None]:
        format_ = self._format
        found = [format_.find_exponents(term.tiles) for term in self._terms]
        if not found:
            found = [self._sent.new_zeros(len(self._sent), dtype=format_.exponent)]
            self._sent.zero_()
        scales = format_.make_scales(self._group.maximum(reduce(torch.maximum, found)))
        for number, (tiles, share) in enumerate(self._terms):
            for blocks, factors, slot in zip(tiles, self._split(scales * share), self._slots, strict=True):
                integers = format_.quantize(blocks, factors, torch.empty_like(slot) if number else slot)
                if number:
                    slot.view(format_.integer).add_(integers)
        wait = self._group.start_sum(self._sent.view(format_.integer))
        return lambda: self._dequantize(wait(), scales)

    def _dequantize(self, total: Tensor, scales: Tensor) -> None:
        parts = zip(self._tiles, self._slots, self._split(total), self._split(scales), strict=True)
        for tile, slot, integers, tile_scales in parts:
            place = tile.view_in(self._mean, self._format.floating)
            if place is None:
                tile.unpack(self._format.dequantize(integers, tile_scales, slot), self._mean)
            else:
                self._format.dequantize(integers, tile_scales, place)

    def _split(self, rows: Tensor) -> Sequence[Tensor]:
        return _split_rows(self._tiles, rows)


def _split_rows(tiles: Sequence[Bucket], rows: Tensor) -> Sequence[Tensor]:
    """Return each tile's part of a tensor that has one row for each block."""
    return rows.split_with_sizes([tile.blocks for tile in tiles])


def _unpack(tiles: Sequence[Bucket], wait: Callable[[], Tensor], mean: Tensor) -> None:
    for tile, packed in zip(tiles, _split_rows(tiles, wait()), strict=True):
        tile.unpack(packed, mean)
