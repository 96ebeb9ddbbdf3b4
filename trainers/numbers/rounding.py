"""From float64 to a narrower dtype with one rounding, which torch does in two where the dtype has 16 bits."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

CHUNK = 1 << 17  # numbers: what is needed beside the tensors is a few MiB, whatever their size
CUT = (1 << 40) - 1
"""All but the first 13 binary digits of a float64: two more stay than float16 has, and float32 holds them all."""


def rounded(wide: Tensor, dtype: torch.dtype) -> Tensor:
    """`wide` as `dtype`, each number rounded once, to the nearest, of two equally near ones to the even one.

    wide: float32 or float64. Returns a new tensor, or `wide` itself where it has that dtype and is contiguous.
    """
    if wide.dtype == dtype:
        return wide.contiguous()
    narrow = torch.empty(wide.shape, dtype=dtype)
    target, source = narrow.view(-1), wide.reshape(-1)
    for start in range(0, len(source), CHUNK):
        round_into(target[start : start + CHUNK], source[start : start + CHUNK])
    return narrow


def round_into(target: Tensor, wide: Tensor) -> None:
    """`target` = `wide`, rounded once; equally long, on the CPU. Cost: of 16 bits six passes over it, else one.

    Source: Boldo and Melquiond 2008, doi:10.1109/TC.2007.70819: what was rounded to odd, with two digits to spare,
    rounds to the nearest as if it had not been.
    """
    if target.dtype in (torch.bfloat16, torch.float16) and wide.dtype is torch.float64:
        bits = wide.numpy().view(np.int64)
        odd = bits & CUT
        odd += CUT  # carries into the last digit that stays, unless nothing is cut off
        odd |= bits
        odd &= ~CUT
        wide = torch.from_numpy(odd.view(np.float64)).float()
    target.copy_(wide)
