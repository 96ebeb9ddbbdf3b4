"""Float64 sums and norms of flat tensors, in a fixed order.

Work is chunked so that the float64 copies stay in the CPU cache. Large elementwise sums use several cores. Costs are
for one core.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil, inf
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.float64_downcasting import round_into
from ripieno.trainers.tensors.thread_pools import map_ranges

BLOCK = 16  # gradients per partial sum
CHUNK = 1 << 17  # elements: 1 MiB of float64
SUM_CHUNK = 1 << 15  # for elementwise sums, whose bits do not depend on it: 256 KiB of float64
DEVICE_CHUNK = 1 << 24  # on an accelerator, where each chunk costs a kernel launch
MIN_DEVICE_CHUNK = 1 << 18
DEVICE_CHUNKS = 4  # so that a float64 copy of one takes half the memory of the whole in float32
ROUGH_ROW = 1 << 13  # elements whose squares are summed in float32 at a time
MIN_ROUGH_NORM2 = 1e-20  # above it, squares that underflow in float32 do not matter


def weighted_mean(tensors: Sequence[Tensor], samples: Sequence[float], into: Tensor | None = None) -> Tensor:
    """Compute Σᵢ λᵢ·tᵢ with λᵢ = samplesᵢ / Σⱼ samplesⱼ in float64, and round to the inputs' dtype.

    Args:
        tensors: One or more tensors of one device, shape and floating-point dtype, in work id order. Not modified.
        samples: One weight >= 0 per tensor, not all 0.
        into: Contiguous output tensor; None allocates one. A float64 output receives the unrounded sum.
    Exact: each product and sum is rounded once to float64, partial sums of 16 consecutive tensors are added in order,
        and only the result is rounded to the dtype. A single tensor is returned bit for bit, including -0.0.
    Cost: 0.17 ms, 1.7 ms and 18 ms for four float32 tensors of 0.1M, 1M and 10M elements.
    """
    if len(tensors) == 1 and into is None:
        return tensors[0].clone()
    total = sum(samples)
    return weighted_sum(tensors, [count / total for count in samples], into)


def weighted_sum(tensors: Sequence[Tensor], factors: Sequence[float], into: Tensor | None = None) -> Tensor:
    """Compute Σᵢ fᵢ·tᵢ like `weighted_mean`, for arbitrary factors."""
    flats = [tensor.reshape(-1) for tensor in tensors]
    total = torch.empty_like(flats[0]) if into is None else into.view(-1)
    if total.is_cpu:
        map_ranges(len(total), SUM_CHUNK, lambda start, end: _sum_into(total, flats, factors, start, end))
    else:
        _sum_into(total, flats, factors, 0, len(total))
    return total.view(tensors[0].shape)


def add_to(total: Tensor, flat: Tensor, factor: float) -> None:
    """Compute total += f·t for flat tensors, with `total` in float64. Starting from -0.0 preserves signed zeros.

    Cost: 0.8 ms per million float32 elements.
    """
    for into, part in zip(total.split(CHUNK), flat.split(CHUNK), strict=True):
        into.add_(part.double(), alpha=factor)


def _sum_into(total: Tensor, flats: Sequence[Tensor], factors: Sequence[float], first: int, last: int) -> None:
    """Compute the weighted sum for elements `first` to `last`."""
    if total.is_cpu and _is_exact_mean(total, flats, factors):
        arrays = [flat.numpy() for flat in flats]
        if len(arrays) == 2:
            first = _average_pair_into(total.numpy(), arrays, first, last)
        return _average_into(total.numpy(), arrays, factors[0], first, last)
    chunk = SUM_CHUNK if total.is_cpu else _choose_device_chunk(len(total))
    scratch = [total.new_empty(min(chunk, last - first), dtype=torch.float64) for _ in range(3)]
    for start in range(first, last, chunk):
        end = min(start + chunk, last)
        acc, partial, term = (buffer[: end - start] for buffer in scratch)
        for block in range(0, len(flats), BLOCK):
            target = partial if block else acc
            for number in range(block, min(block + BLOCK, len(flats))):
                addend = target if number == block else term
                part = flats[number][start:end]
                if not total.is_cpu:  # a part on the host would be widened there, before its upload
                    part = part.to(total.device)
                addend.copy_(part).mul_(factors[number])
                if number > block:
                    target.add_(term)
            if block:
                acc.add_(partial)
        round_into(total[start:end], acc)
    return None


def _choose_device_chunk(size: int) -> int:
    return min(max(ceil(size / DEVICE_CHUNKS), MIN_DEVICE_CHUNK), DEVICE_CHUNK)


def _is_exact_mean(total: Tensor, flats: Sequence[Tensor], factors: Sequence[float]) -> bool:
    """Return True for 2 to BLOCK float32 tensors with one factor that is a power of two, as with equal batches."""
    plain = all((t.dtype, t.shape, t.requires_grad) == (torch.float32, total.shape, False) for t in (total, *flats))
    return plain and 1 < len(flats) <= BLOCK and set(factors) == {1 / len(flats)} and len(flats).bit_count() == 1


def _average_pair_into(total: Any, flats: Sequence[Any], first: int, last: int) -> int:
    """Average two arrays in float32, up to the first chunk whose sum overflows. Return where that chunk starts.

    The bits are those of the float64 sum: it is wide enough that rounding it again equals rounding once, and halving
    rounds only where the float32 sum is exact.
    """
    with np.errstate(all="ignore", over="raise"):
        for start in range(first, last, CHUNK):
            end = min(start + CHUNK, last)
            try:
                pair = np.add(flats[0][start:end], flats[1][start:end], out=total[start:end])
            except FloatingPointError:
                return start
            pair *= 0.5
    return last


def _average_into(total: Any, flats: Sequence[Any], factor: float, first: int, last: int) -> None:
    """Sum first and scale once, which rounds alike for a power of two. Numpy converts and adds in one pass.

    It uses CHUNK, because the threads of `map_ranges` contend for the GIL between smaller chunks.
    """
    scratch = np.empty(min(CHUNK, last - first))
    with np.errstate(all="ignore"):
        for start in range(first, last, CHUNK):
            end = min(start + CHUNK, last)
            acc = scratch[: end - start]
            acc[:] = flats[0][start:end]
            for flat in flats[1:]:
                np.add(acc, flat[start:end], out=acc)
            np.multiply(acc, factor, out=total[start:end], casting="same_kind")


def copy_flat(source: Tensor, into: Tensor) -> None:
    """Copy a flat tensor on the CPU, with several cores if it is large."""
    map_ranges(len(source), SUM_CHUNK, lambda start, end: into[start:end].copy_(source[start:end]))


def squared_norm(flat: Tensor, *, rough: bool = False) -> float:
    """Return ‖t‖²; NaN or Inf if any element is.

    With `rough`, chunks of float32 are summed in float32 where that neither overflows nor underflows, which gives
    about five digits.

    Cost: 0.3 ms per million float32 elements, or a fifth of that with `rough`.
    """
    if not flat.is_cpu:
        return float(sum_squares([flat]))
    if rough and flat.dtype is torch.float32 and MIN_ROUGH_NORM2 < (norm2 := _sum_squares_roughly(flat)) < inf:
        return norm2
    if flat.numel() <= CHUNK:
        chunk = flat.to(torch.float64, copy=True)
        return _dot(chunk, chunk)
    ranges = map_ranges(len(flat), CHUNK, lambda start, end: _compute_chunk_norms(flat[start:end]))
    return sum(square for squares in ranges for square in squares)


def sum_squares(tensors: Sequence[Tensor], *, rough: bool = False) -> Scalar:
    """Return the sum of the tensors' squared norms, without waiting for their device. See `squared_norm`."""
    if rough and tensors and tensors[0].is_cpu and tensors[0].dtype is torch.float32:
        small = [tensor for tensor in tensors if tensor.numel() <= 2 * ROUGH_ROW]
        large = [tensor.reshape(-1) for tensor in tensors if tensor.numel() > 2 * ROUGH_ROW]
        norm2 = sum(map(_sum_squares_roughly, [*large, torch.stack(torch._foreach_norm(small))] if small else large))
        if MIN_ROUGH_NORM2 < norm2 < inf:
            return norm2
    if not tensors or tensors[0].is_cpu:
        return sum(squared_norm(tensor.reshape(-1)) for tensor in tensors)
    chunks = [chunk for tensor in tensors for chunk in tensor.reshape(-1).split(DEVICE_CHUNK)]
    return torch.stack(torch._foreach_norm(chunks, 2, dtype=torch.float64)).square().sum()


def squared_distance(first: Tensor, other: Tensor) -> float:
    """Return ‖t - u‖² for flat tensors. Cost: 0.4 ms per million float32 elements."""
    if not first.is_cpu:
        return float(start_squared_distance(first, other))
    parts = zip(first.split(CHUNK), other.split(CHUNK), strict=True)
    differences = (left.to(torch.float64, copy=True).sub_(right) for left, right in parts)
    return sum(_dot(difference, difference) for difference in differences)


def start_squared_distance(first: Tensor, other: Tensor) -> Scalar:
    """Return `squared_distance` without waiting for the tensors' device."""
    if first.is_cpu:
        return squared_distance(first, other)
    chunk = _choose_device_chunk(len(first))
    squares = []
    for left, right in zip(first.split(chunk), other.split(chunk), strict=True):
        difference = left.to(torch.float64, copy=True).sub_(right)
        squares.append(difference.dot(difference))
        del difference  # before the next one is allocated
    return torch.stack(squares).sum()


def step_statistics(mean: Tensor, now: Tensor, before: Tensor) -> tuple[float, float]:
    """Return (‖Δ‖², ḡ·Δ) for the last step Δ = now - before and ḡ = mean. Cost: 1 ms per million elements."""
    norm2 = dot = 0.0
    for gradient, step, old in _iterate_chunks(mean, now, before):
        step.sub_(old)
        norm2 += _dot(step, step)
        dot += _dot(gradient, step)
    return norm2, dot


def _sum_squares_roughly(flat: Tensor) -> float:
    if (size := flat.numel()) <= CHUNK:
        return _dot(flat, flat)
    rows, rest = flat[: size - size % ROUGH_ROW].view(-1, ROUGH_ROW), flat[size - size % ROUGH_ROW :]
    norms = torch.linalg.vector_norm(rows, dim=1)  # on AMD CPUs, almost twice as fast as MKL's dot product
    return _dot(norms, norms) + _dot(rest, rest)


def _compute_chunk_norms(flat: Tensor) -> list[float]:
    """Return the squared norm of each chunk."""
    return [_dot(chunk, chunk) for (chunk,) in _iterate_chunks(flat)]


def _iterate_chunks(*flats: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Yield float64 chunks of equally long tensors, in buffers that the next chunk overwrites."""
    size = len(flats[0])
    scratch = [torch.empty(min(CHUNK, size), dtype=torch.float64) for _ in flats]
    for start in range(0, size, CHUNK):
        length = min(CHUNK, size - start)
        yield tuple(
            buffer[:length].copy_(flat[start : start + length]) for buffer, flat in zip(scratch, flats, strict=True)
        )


def _dot(first: Tensor, other: Tensor) -> float:
    return float(torch.dot(first, other))
