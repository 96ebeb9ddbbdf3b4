"""Conversion from float64 with a single rounding. For 16-bit dtypes, torch rounds twice."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor

CHUNK = 1 << 17  # elements: bounds temporary memory to a few MiB
DROPPED_BITS = (1 << 40) - 1
"""Mask of all but the first 13 significant bits of a float64: two more than float16 has, and exact in float32."""


def round_to_dtype(wide: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert a float32 or float64 tensor to `dtype`, rounding once to nearest, ties to even.

    Returns a new tensor, or `wide` itself if it is contiguous and already has that dtype.
    """
    if wide.dtype == dtype:
        return wide.contiguous()
    narrow = torch.empty(wide.shape, dtype=dtype)
    target, source = narrow.view(-1), wide.reshape(-1)
    for start in range(0, len(source), CHUNK):
        round_into(target[start : start + CHUNK], source[start : start + CHUNK])
    return narrow


def round_into(target: Tensor, wide: Tensor) -> None:
    """Copy `wide` into `target` with a single rounding. Both have the same length and device.

    Cost: six passes for 16-bit dtypes, otherwise one.
    Source: Boldo and Melquiond 2008, doi:10.1109/TC.2007.70819: rounding to odd with two extra bits, then to nearest,
        equals rounding to nearest once.
    """
    if target.dtype in (torch.bfloat16, torch.float16) and wide.dtype is torch.float64:
        bits: Any = wide.numpy().view(np.int64) if wide.is_cpu else wide.view(torch.int64)
        odd = bits & DROPPED_BITS
        odd += DROPPED_BITS  # carries into the last kept bit unless all dropped bits are zero
        odd |= bits
        odd &= ~DROPPED_BITS
        wide = torch.as_tensor(odd).view(torch.float64).float()
    target.copy_(wide)
