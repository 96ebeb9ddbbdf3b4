"""Mixed precision with `torch.autocast`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

import torch

from ripieno.trainers.model_execution_options import Precision

AUTOCAST: Mapping[str, torch.dtype] = {"bfloat16": torch.bfloat16, "float16": torch.float16}
_FULL_PRECISION = nullcontext()


def autocast(precision: Precision, device: torch.device) -> AbstractContextManager[object]:
    """Return a context manager in which forward passes use this precision."""
    return torch.autocast(device.type, AUTOCAST[precision]) if precision in AUTOCAST else _FULL_PRECISION
