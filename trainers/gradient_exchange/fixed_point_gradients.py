"""Gradients as block-scaled integers, whose sum does not depend on the order of addition.

For each block of 256 elements, with 2^e above the largest magnitude in any gradient and shares that add up to 1:

    q_i  = round(g_i * share_i * 2^(30 - e))    as int32, so the sum cannot overflow
    mean = sum(q_i) / 2^(30 - e)

Blocks restart with each parameter. Float64 models use int64 and 2^62. Ring, tree, bucket size and membership change no
bit, so one process can replay the sum.

Source: Sapio et al. 2021, SwitchML, arXiv:1903.06701, sums gradients as integers under shared exponents.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

BLOCK = 256


class Format(NamedTuple):
    """A floating-point dtype and the integers it is summed in. `exponent` is the dtype of biased exponents."""

    floating: torch.dtype
    integer: torch.dtype
    exponent: torch.dtype
    mantissa_bits: int
    bias: int

    def find_exponents(self, tiles: Sequence[Tensor]) -> Tensor:
        """Return the biased exponent of the largest magnitude in each block of some [blocks, BLOCK] tensors."""
        bounds = [(blocks.amax(1), blocks.amin(1)) for blocks in tiles]  # `blocks.abs()` would write a copy
        highest, lowest = map(torch.cat, zip(*bounds, strict=True)) if len(bounds) > 1 else bounds[0]
        largest = torch.maximum(highest, lowest.neg_()).abs_()
        return (largest.view(self.integer) >> self.mantissa_bits).to(self.exponent)

    def make_scales(self, exponents: Tensor) -> Tensor:
        """Return 2^(30 - e) for each block, [blocks, 1]. Built from bits, because `pow` need not be exact.

        A block with an infinity or NaN gets NaN, so that `GradScaler` finds the overflow in the mean.
        """
        magnitude_bits = 8 * self.integer.itemsize - 2
        biased = 2 * self.bias - 1 + magnitude_bits - exponents.to(self.integer).clamp(min=magnitude_bits)
        scales = (biased << self.mantissa_bits).view(self.floating)
        return scales.masked_fill_(exponents > 2 * self.bias, torch.nan)[:, None]

    def quantize(self, blocks: Tensor, factors: Tensor, out: Tensor) -> Tensor:
        """Return a term of the sum, in the memory of the floating-point `out`. `factors` are scales times the share."""
        return out.view(self.integer).copy_(torch.mul(blocks, factors, out=out).round_())

    def dequantize(self, total: Tensor, scales: Tensor, out: Tensor) -> Tensor:
        """Return the mean in `out`, which may be the memory of the sum `total`."""
        return out.copy_(total).div_(scales)


def choose_format(dtype: torch.dtype) -> Format:
    """Return the format for parameters of this dtype. 16-bit ones are summed as float32."""
    if dtype is torch.float64:
        return Format(torch.float64, torch.int64, torch.int32, 52, 1023)
    return Format(torch.float32, torch.int32, torch.uint8, 23, 127)
