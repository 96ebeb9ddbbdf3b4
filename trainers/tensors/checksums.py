"""Comparisons of tensors' bits that run on their device and do not wait for it."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import same_bits

JOINED_BYTES = 1 << 14


def sum_bits(tensors: Iterable[Tensor]) -> Tensor:
    """Return a checksum of each tensor, int64 [tensors]: the wrapping sum of its 8-byte words and remaining bytes.

    A change to a single element always changes the checksum; exchanging two words does not.

    Cost: 0.1 ms per million float32 elements on the CPU, plus 5 µs per tensor.
    """
    sums = [tensor.sum() if tensor.dtype is torch.int64 else _sum_words(tensor) for tensor in tensors]
    return torch.stack(sums) if sums else torch.empty(0, dtype=torch.int64)


def sum_all_bits(tensors: Iterable[Tensor]) -> Tensor:
    """Return the wrapping sum of `sum_bits`. Small tensors are joined first, which takes few operators for many."""
    joinable: dict[tuple[torch.dtype, bool], list[Tensor]] = {}
    others = []
    for tensor in tensors:
        if tensor.nbytes % 8 or tensor.nbytes > JOINED_BYTES:
            others.append(tensor)
        else:
            rank = tensor.dim()
            joinable.setdefault((tensor.dtype, rank > 0), []).append(tensor.reshape(-1) if rank > 1 else tensor)
    joined = [torch.cat(parts) if has_axis else torch.stack(parts) for (_, has_axis), parts in joinable.items()]
    return sum_bits([*others, *joined]).sum()


def view_words(flat: Tensor) -> Tensor:
    """Return a view of a contiguous vector, for which `sum_bits` gives the same result sooner; or else the vector."""
    is_whole = flat.nbytes and not (flat.nbytes % 8 or flat.storage_offset() * flat.element_size() % 8)
    return flat.view(torch.int64) if is_whole and flat.stride() == (1,) else flat


def find_first_difference(sums: Tensor, expected: Tensor) -> Scalar:
    """Return the first index at which two results of `sum_bits` differ, or -1."""
    if not len(sums):
        return -1
    differs, index = (sums != expected).max(0)
    return torch.where(differs, index, -1)


def differ(first: Tensor, other: Tensor) -> Scalar:
    """Return 1 unless the two tensors have the same dtype, shape and bytes, and then 0."""
    if first.is_cpu or other.is_cpu or (first.dtype, first.shape) != (other.dtype, other.shape):
        return not same_bits(first, other)
    return (_view_bytes(first) != _view_bytes(other)).any()


def _sum_words(tensor: Tensor) -> Tensor:
    data = _view_bytes(tensor)
    if data.storage_offset() % 8:
        data = data.clone()
    rest = data.numel() % 8
    aligned = data.numel() - rest
    if aligned and not rest:
        return data.view(torch.int64).sum()
    total = (data[aligned:].long() << 8 * torch.arange(rest, device=data.device)).sum()
    return total + data[:aligned].view(torch.int64).sum() if aligned else total


def _view_bytes(tensor: Tensor) -> Tensor:
    flat = tensor if tensor.dim() == 1 and not tensor.requires_grad else tensor.detach().reshape(-1)
    return (flat if flat.stride() == (1,) else flat.new_empty(len(flat)).copy_(flat)).view(torch.uint8)
