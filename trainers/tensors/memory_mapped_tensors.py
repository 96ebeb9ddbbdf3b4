"""Tensors in mapped temporary files, whose pages the kernel can write out when memory is short."""

from __future__ import annotations

import os
from contextlib import suppress
from tempfile import NamedTemporaryFile

import torch
from torch import Tensor

from ripieno.trainers.tensors.safetensors_encoding import Tensors

MIN_BYTES = 1 << 18
"""Smaller tensors are not worth a file."""


def allocate_on_disk(like: Tensors) -> dict[str, Tensor]:
    """Allocate contiguous tensors with these shapes and dtypes in TMPDIR, or in memory if it has no space."""
    return {name: _allocate(tensor) for name, tensor in like.items()}


def copy_to_disk(tensor: Tensor) -> Tensor:
    """Return a contiguous copy; see `allocate_on_disk`."""
    return _allocate(tensor).copy_(tensor.detach())


def _allocate(like: Tensor) -> Tensor:
    if like.nbytes >= MIN_BYTES:
        with suppress(OSError), NamedTemporaryFile(prefix="ripieno-tensor-") as file:
            os.posix_fallocate(file.fileno(), 0, like.nbytes)  # otherwise a full disk causes SIGBUS
            flat = torch.from_file(file.name, shared=True, size=like.numel(), dtype=like.dtype, device="cpu")
            return flat.view(like.shape).detach()
    return torch.empty(like.shape, dtype=like.dtype, device="cpu")
