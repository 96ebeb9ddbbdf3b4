"""Blockwise 8-bit and 4-bit quantization."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, ClassVar

from ripieno.trainers.gradient_compression.codec_interface import Codec

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors


ZERO = 8
"""The 4-bit code that represents 0."""


class Int8(Codec, frozen=True):
    """Blockwise 8-bit quantization.

    Each block of 256 elements has a bfloat16 scale s = max|x| / 127 and is sent as round(x / s).

    Source: Dettmers et al. 2022, arXiv:2110.02861, for per-block scales.
    """

    row: ClassVar[int] = 256

    def encode(self, rows: Tensor) -> Mapping[str, Tensor]:
        import torch

        steps, scales = _quantize_rows(rows, 127)
        return {"steps": steps.to(torch.int8), "scales": scales}

    def decode(self, codes: Tensors, width: int) -> Tensor:
        return codes["steps"].float().mul_(codes["scales"])


class Int4(Codec, frozen=True):
    """Blockwise 4-bit quantization.

    Each block of 64 elements has a bfloat16 scale s = max|x| / 7 and is sent as round(x / s). A byte holds an element
    of the block's first half in its low bits and one of the second half in its high bits.
    """

    row: ClassVar[int] = 64

    def encode(self, rows: Tensor) -> Mapping[str, Tensor]:
        import torch

        steps, scales = _quantize_rows(rows, 7)
        lower, upper = steps.add_(ZERO).chunk(2, dim=1)
        return {"pairs": torch.add(lower, upper, alpha=16).to(torch.uint8), "scales": scales}

    def decode(self, codes: Tensors, width: int) -> Tensor:
        import torch

        pairs = codes["pairs"]
        return torch.cat([pairs & 15, pairs >> 4], dim=1).float().sub_(ZERO).mul_(codes["scales"])


def _quantize_rows(rows: Tensor, max_level: int) -> tuple[Tensor, Tensor]:
    """Quantize rows to integers in [-max_level, max_level], rounding half to even.

    Returns:
        The integers as float32 [n, width] and bfloat16 scales [n, 1]. Their product is exact in float32.
    """
    import torch

    scales = (rows.abs().amax(1, keepdim=True) / max_level).to(torch.bfloat16)
    divisors = scales.to(torch.float32)
    divisors.masked_fill_(divisors == 0, 1)  # rows that are zero or underflow
    return (rows / divisors).round_().clamp_(-max_level, max_level), scales
