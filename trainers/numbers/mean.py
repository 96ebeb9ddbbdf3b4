"""Sums over flat tensors in float64, in an order that no arrival can change.

Everything runs chunk by chunk, so that the float64 copies stay in the cache; sums of many numbers on several cores, as
no number's sum depends on another's. Costs are of one core.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from trainers.numbers.parallel import in_parallel
from trainers.numbers.rounding import round_into

BLOCK = 16  # gradients of one partial sum
CHUNK = 1 << 17  # numbers: a MiB of float64
DEVICE_CHUNK = 1 << 24  # on an accelerator, where each chunk costs a kernel launch


def weighted_mean(tensors: Sequence[Tensor], samples: Sequence[float], into: Tensor | None = None) -> Tensor:
    """Σᵢ λᵢ·tᵢ with λᵢ = samplesᵢ / Σⱼ samplesⱼ, in float64, as a tensor of the inputs' dtype.

    Args:
        tensors: one or more of one shape and floating-point dtype, on the CPU, in order of work id; not modified.
        samples: >= 0, one for each, not all 0. into: contiguous, what to write the mean over; None: a new one.
            Of float64 it keeps the sum as it is, not rounded to the inputs' dtype.
    Exact: each product and each sum is rounded once to float64, partial sums of 16 consecutive tensors are added in
        order, and only the end is rounded to the dtype. A single tensor comes through bit for bit, -0.0 included.
    Cost: 0.17 ms, 1.7 ms, 18 ms for four of 0.1M, 1M, 10M float32 numbers.
    """
    if len(tensors) == 1 and into is None:
        return tensors[0].clone()
    total = sum(samples)
    return weighted_sum(tensors, [count / total for count in samples], into)


def weighted_sum(tensors: Sequence[Tensor], factors: Sequence[float], into: Tensor | None = None) -> Tensor:
    """Σᵢ fᵢ·tᵢ in float64, as a tensor of the inputs' dtype, or of `into`'s. As `weighted_mean`, for any factors."""
    flats = [tensor.reshape(-1) for tensor in tensors]
    total = torch.empty_like(flats[0]) if into is None else into.view(-1)
    in_parallel(len(total), CHUNK, lambda start, end: _sum_into(total, flats, factors, start, end))
    return total.view(tensors[0].shape)


def add_to(total: Tensor, flat: Tensor, factor: float) -> None:
    """total += f·t, both flat; total: float64. What begins with -0.0 everywhere is then f·t, -0.0 included.

    Cost: 0.8 ms a million float32 numbers.
    """
    for into, part in zip(total.split(CHUNK), flat.split(CHUNK), strict=True):
        into.add_(part.double(), alpha=factor)


def _sum_into(total: Tensor, flats: Sequence[Tensor], factors: Sequence[float], first: int, last: int) -> None:
    """Of the numbers from `first` up to `last`."""
    scratch = [torch.empty(min(CHUNK, last - first), dtype=torch.float64) for _ in range(3)]
    for start in range(first, last, CHUNK):
        end = min(start + CHUNK, last)
        whole, partial, term = (buffer[: end - start] for buffer in scratch)
        for block in range(0, len(flats), BLOCK):
            target = partial if block else whole
            for number in range(block, min(block + BLOCK, len(flats))):
                addend = target if number == block else term
                addend.copy_(flats[number][start:end]).mul_(factors[number])
                if number > block:
                    target.add_(term)
            if block:
                whole.add_(partial)
        round_into(total[start:end], whole)


def squared_norm(flat: Tensor) -> float:
    """‖t‖²; NaN or Inf if any number is. Cost: 0.3 ms a million float32 numbers."""
    ranges = in_parallel(len(flat), CHUNK, lambda start, end: _squares(flat[start:end]))
    return sum(square for squares in ranges for square in squares)


def squared_distance(one: Tensor, other: Tensor) -> float:
    """‖t - u‖² of two flat tensors. Cost: 0.4 ms a million float32 numbers."""
    parts = zip(one.split(CHUNK), other.split(CHUNK), strict=True)
    ways = (left.to(torch.float64, copy=True).sub_(right) for left, right in parts)
    return sum(_dot(way, way) for way in ways)


def step_statistics(mean: Tensor, now: Tensor, before: Tensor) -> tuple[float, float]:
    """(‖Δ‖², ḡ·Δ) with Δ = now - before, the last step, and ḡ = mean. Cost: 1 ms a million float32 numbers."""
    norm2 = along = 0.0
    for gradient, step, old in _chunks(mean, now, before):
        step.sub_(old)
        norm2 += _dot(step, step)
        along += _dot(gradient, step)
    return norm2, along


def _squares(flat: Tensor) -> list[float]:
    """‖·‖² of each chunk."""
    return [_dot(chunk, chunk) for (chunk,) in _chunks(flat)]


def _chunks(*flats: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Chunks of equally long tensors in float64, in buffers that the next chunk overwrites."""
    size = len(flats[0])
    scratch = [torch.empty(min(CHUNK, size), dtype=torch.float64) for _ in flats]
    for start in range(0, size, CHUNK):
        length = min(CHUNK, size - start)
        yield tuple(
            buffer[:length].copy_(flat[start : start + length]) for buffer, flat in zip(scratch, flats, strict=True)
        )


def _dot(one: Tensor, other: Tensor) -> float:
    return float(torch.dot(one, other))
