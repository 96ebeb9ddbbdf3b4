"""Norms, coherence and pairwise distances of a cohort's updates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import nan
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.aggregation.aggregation_rule_interface import Update
from ripieno.trainers.tensors.deterministic_sums import CHUNK, squared_distance
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

MIN_CHUNK = 1 << 16
"""Minimum elements per client in a chunk. Below this, call overhead dominates."""

MIN_SQUARED_DISTANCE = 1e-24
"""Lower bound on squared distances, because the square root has no gradient at 0."""


class UpdateStatistics(NamedTuple):
    """Unweighted statistics of m updates Δᵢ = yᵢ - wᵢ.

    Attributes:
        coherence: Mean pairwise cosine, or NaN with fewer than two nonzero updates. It starts near 0.25 and reaches 0
            at the critical point of Li et al. 2023, arXiv:2302.10911.
        sum_norm2: Σ‖Δᵢ‖².
        mean_norm2: ‖Σ Δᵢ / m‖².
    """

    coherence: float
    sum_norm2: float
    mean_norm2: float


def measure_updates(moved: Sequence[tuple[Tensor, Tensor]], norms2: Sequence[float] | None = None) -> UpdateStatistics:
    """Compute the statistics of a cohort's updates.

    The coherence is (‖S‖² - m) / (m·(m - 1)), where S is the sum of the normalized updates.

    Args:
        moved: Pairs (yᵢ, wᵢ) of finite flat [P] tensors, in work ID order.
        norms2: ‖Δᵢ‖², if already known.
    Cost: 0.8 ms per million elements and client; 50% more without `norms2`.
    """
    if not moved:
        return UpdateStatistics(nan, 0.0, 0.0)
    norms2 = norms2 or [squared_distance(after.to(before.device), before) for after, before in moved]
    if len(moved) == 1:
        return UpdateStatistics(nan, norms2[0], norms2[0])
    lengths2 = torch.tensor(norms2, dtype=torch.float64)
    inverse = torch.where((lengths2 > 0) & lengths2.isfinite(), lengths2.rsqrt(), 0.0)
    dtype = moved[0][0].dtype
    sums = torch.stack([torch.full_like(inverse, 1 / len(moved)), inverse]).to(moved[0][1].device, dtype)
    squares = []
    for updates in iter_update_chunks(moved, dtype):
        mean, units = sums @ updates
        squares += [mean.dot(mean), units.dot(units)]
    mean_norm2 = unit_norm2 = 0.0
    for of_mean, of_units in torch.stack(squares).view(-1, 2).tolist() if squares else ():
        mean_norm2 += of_mean
        unit_norm2 += of_units
    count = int(inverse.count_nonzero())
    coherence = (unit_norm2 - count) / (count * (count - 1)) if count > 1 else nan
    return UpdateStatistics(coherence, float(lengths2.sum()), mean_norm2)


def iter_update_chunks(moved: Sequence[tuple[Tensor, Tensor]], dtype: torch.dtype = torch.float64) -> Iterator[Tensor]:
    """Yield the updates in cache-sized [m, n] chunks, which share one buffer beside the wᵢ."""
    base = moved[0][1]
    size = len(base)
    # On a GPU, the buffer is as large as a model, since each chunk costs kernel launches.
    span = max((CHUNK if base.is_cpu else size) // len(moved), MIN_CHUNK)
    buffer = base.new_empty(len(moved), min(span, size), dtype=dtype)
    for start in range(0, size, span):
        updates = buffer[:, : min(span, size - start)]
        for update, (after, before) in zip(updates, moved, strict=True):
            update.copy_(after[start : start + span]).sub_(before[start : start + span])
        yield updates


def compute_update_gram(updates: Sequence[Update]) -> Tensor:
    """Return Δᵢ·Δⱼ with Δᵢ = yᵢ - wᵢ, as float64 [m, m]. Cost: one pass, with m² products per element."""
    gram = torch.zeros(len(updates), len(updates), dtype=torch.float64)
    for moved in iter_update_chunks([(update.weights[PARAMETERS], update.base[PARAMETERS]) for update in updates]):
        gram.addmm_(moved, moved.T)
    return gram


def compute_squared_distances(updates: Sequence[Update]) -> Tensor:
    """Return ‖Δᵢ - Δⱼ‖² as float64 [m, m]."""
    gram = compute_update_gram(updates)
    norms2 = gram.diagonal()
    return (norms2[:, None] + norms2 - 2 * gram).clamp_min(0).fill_diagonal_(0)


def compute_distances_to_mean(shares: Tensor, gram: Tensor) -> Tensor:
    """Return ‖Δᵢ - Σⱼ λⱼ·Δⱼ‖ as float64 [m], where λ is `shares`."""
    projections = gram @ shares
    return (gram.diagonal() - 2 * projections + shares @ projections).clamp_min(MIN_SQUARED_DISTANCE).sqrt()
