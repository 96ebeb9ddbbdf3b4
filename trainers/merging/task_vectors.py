"""Task vectors τᵢ = θᵢ - θ₀ of one tensor, computed in chunks to bound memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from ripieno.trainers.tensors.float64_downcasting import round_into

CHUNK = 1 << 18  # in elements
MAX_CHUNK_ELEMENTS = 1 << 19  # elements per chunk over all sources: at most 4 MiB


def get_delta_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which differences, and short sums of them, are exact.

    For 16-bit inputs this is float32, which is exact unless one value is thousands of times the other.
    """
    return torch.float32 if dtype.itemsize == 2 else torch.float64


def iter_delta_chunks(
    base: Tensor | None, sources: Sequence[Tensor], dtype: torch.dtype | None = None
) -> Iterator[Tensor]:
    """Yield [N, n] chunks of the task vectors, or of the weights if `base` is None. Chunks share one buffer.

    n is CHUNK, or less with many sources. `dtype` defaults to that of `get_delta_dtype`.
    """
    flats = [source.reshape(-1) for source in sources]
    size = flats[0].numel()
    step = max(1, min(CHUNK, MAX_CHUNK_ELEMENTS // len(flats), size))
    parts = torch.empty(len(flats), step, dtype=dtype or get_delta_dtype(flats[0].dtype))
    flat_base = None if base is None else base.reshape(-1)
    for start in range(0, size, step):
        part = parts[:, : size - start]
        for row, flat in zip(part.unbind(), flats, strict=True):
            row.copy_(flat[start : start + step])
        if flat_base is not None:
            part.sub_(flat_base[start : start + step].to(part.dtype))
        yield part


def sum_rows(part: Tensor) -> Tensor:
    """Sum the rows of a chunk in order, in place in the first row."""
    first, *others = part.unbind()
    for row in others:
        first.add_(row)
    return first


def combine_linearly(sources: Sequence[Tensor], factors: Sequence[float]) -> Tensor:
    """Return Σᵢ fᵢ·θᵢ as a new tensor of the sources' shape and dtype, rounded once."""
    scales = torch.tensor(factors, dtype=torch.float64).unsqueeze(1)
    return assemble_chunks(
        (sum_rows(part.mul_(scales)) for part in iter_delta_chunks(None, sources, torch.float64)), sources[0]
    )


def add_to_base(base: Tensor, steps: Iterable[Tensor], alpha: float = 1.0) -> Tensor:
    """Return θ₀ + α·step as a new tensor like the base, rounded once. `steps` yields the step in chunks."""
    return assemble_chunks(_add_chunks(base.reshape(-1), steps, alpha), base)


def assemble_chunks(parts: Iterable[Tensor], like: Tensor) -> Tensor:
    """Concatenate chunks into a new tensor of the shape and dtype of `like`, rounding once."""
    result = torch.empty(like.shape, dtype=like.dtype)
    flat, start = result.view(-1), 0
    for part in parts:
        end = start + part.numel()
        round_into(flat[start:end], part)
        start = end
    return result


def _add_chunks(flat: Tensor, steps: Iterable[Tensor], alpha: float) -> Iterator[Tensor]:
    start, (result, wide) = 0, torch.empty(2, min(CHUNK, flat.numel()), dtype=torch.float64)
    for step in steps:
        end = start + step.numel()
        part = result[: end - start].copy_(flat[start:end])
        yield part.add_(wide[: end - start].copy_(step), alpha=alpha)
        start = end


def sum_deltas(base: Tensor, sources: Sequence[Tensor]) -> Tensor:
    """Return Σᵢ (θᵢ - θ₀) as a new float64 tensor, for methods that need the whole sum.

    Exact for float32 inputs, and so independent of source order, except for cancellation beyond 29 bits.
    """
    total = torch.zeros_like(base, dtype=torch.float64)
    for source in sources:
        total.add_(source).sub_(base)
    return total


def compute_gram(base: Tensor | None, sources: Sequence[Tensor]) -> Tensor:
    """Return the float64 [N, N] matrix ⟨τᵢ, τⱼ⟩, or ⟨θᵢ, θⱼ⟩ without a base. Cost: N² products per element."""
    products = torch.zeros(len(sources), len(sources), dtype=torch.float64)
    for part in iter_delta_chunks(base, sources, torch.float64):
        products += part @ part.T
    return products


def compute_mean_cosine(base: Tensor, sources: Sequence[Tensor]) -> float:
    """Return the mean pairwise cosine of N >= 2 task vectors. A zero vector has cosine 0."""
    products = compute_gram(base, sources)
    lengths = products.diagonal().sqrt()
    scales = torch.where(lengths > 0, 1 / lengths, 0.0)
    cosines = products * scales.outer(scales)
    count = len(sources)
    return float(cosines.sum() - cosines.trace()) / (count * (count - 1))
