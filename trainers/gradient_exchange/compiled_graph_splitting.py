"""Splitting of a compiled model's graph at the buckets, without which backward returns all gradients at once."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ripieno._shared.private_names import get_private

ACTIVE = "_active_ddp_module"
"""Dynamo's DDPOptimizer splits what is compiled while this attribute is set."""

get_private(DistributedDataParallel, ACTIVE)  # checked here, because Dynamo would compile a call below


@torch.compiler.disable(recursive=False)  # type: ignore[untyped-decorator]
def call_with_split_graphs(bucket_bytes: int, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a model as DDP does. `torch._dynamo.config.optimize_ddp = False` turns the splitting off for both."""
    previous = getattr(DistributedDataParallel, ACTIVE)
    setattr(DistributedDataParallel, ACTIVE, SimpleNamespace(bucket_bytes_cap=bucket_bytes))
    try:
        return forward(*args, **kwargs)
    finally:
        setattr(DistributedDataParallel, ACTIVE, previous)
