"""Symmetric integer quantization with one scale per row."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor


class QuantizedRows(NamedTuple):
    """Integer `steps` as float32 [n, width] and bfloat16 `scales` [n, 1]. Their product is exact in float32."""

    steps: Tensor
    scales: Tensor


def quantize_rows(rows: Tensor, max_level: int) -> QuantizedRows:
    """Quantize rows to integers in [-most, most], rounding half to even."""
    scales = (rows.abs().amax(1, keepdim=True) / max_level).to(torch.bfloat16)
    divisors = scales.to(torch.float32)
    divisors.masked_fill_(divisors == 0, 1)  # rows that are zero or underflow
    return QuantizedRows((rows / divisors).round_().clamp_(-max_level, max_level), scales)
