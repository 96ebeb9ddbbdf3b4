"""Copies between the host and an accelerator that go through pinned memory and wait for the device at most once."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import TypeAlias

import torch
from torch import Tensor

Scalar: TypeAlias = float | Tensor
"""A number, or a tensor of one element that has not been read from its device yet."""


def read_scalars[K](scalars: Mapping[K, Scalar]) -> dict[K, float]:
    """Return the scalars as floats, with one wait if any of them is on an accelerator."""
    unread = {
        key: value.detach().reshape(()).double()
        for key, value in scalars.items()
        if type(value) not in (float, bool) and isinstance(value, Tensor) and not value.is_cpu  # the first is faster
    }
    read = dict(zip(unread, torch.stack(list(unread.values())).tolist(), strict=True)) if unread else {}
    return {key: read[key] if key in read else float(value) for key, value in scalars.items()}


def copy_to_host[K](tensors: Mapping[K, Tensor]) -> dict[K, Tensor]:
    """Return the tensors on the CPU, with one wait. Those that are on the CPU already are not copied."""
    copies = {
        key: _allocate_on_host(tensor.shape, tensor.dtype) for key, tensor in tensors.items() if not tensor.is_cpu
    }
    keys = [key for key, copy in copies.items() if copy.numel()]
    for key in keys:  # a stream runs its copies in order, so waiting for the last waits for all
        copies[key].copy_(tensors[key].detach(), non_blocking=key != keys[-1])
    return {**tensors, **copies}


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a copy on `device`. A copy to an accelerator does not wait."""
    return pin_for(tensor, device).to(device, copy=True, non_blocking=device.type != "cpu")


def pin_for(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor, or a pinned copy if it has to cross from the host to `device`."""
    if not tensor.is_cpu or device.type == "cpu":
        return tensor
    return _allocate_on_host(tensor.shape, tensor.dtype).copy_(tensor)


def _allocate_on_host(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    """Allocate pinned memory, which torch caches and reuses only after pending copies have ended."""
    return torch.empty(0, dtype=dtype, device="cpu").new_empty(shape, pin_memory=_can_pin())


@cache
def _can_pin() -> bool:
    try:
        torch.empty(0, device="cpu").new_empty(1, pin_memory=True)
    except RuntimeError:  # the backend has no pinned memory
        return False
    return True
