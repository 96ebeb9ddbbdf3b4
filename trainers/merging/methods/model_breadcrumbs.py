"""Model Breadcrumbs: drop the smallest deltas as noise and the largest as outliers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.task_vector_sparsification import keep_rank_range
from ripieno.trainers.merging.task_vectors import add_to_base, sum_rows


@merge_method("breadcrumbs", source="arXiv:2312.06795", needs_base=True, scratch=7, whole=3)
def breadcrumbs(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    density: Annotated[float, Meta(gt=0, le=1)] = 0.2,
    gamma: Annotated[float, Meta(ge=0, lt=1)] = 0.01,
    alpha: Strength = 0.3,
) -> Tensor:
    """Compute θ = θ₀ + α Σ τ̂ᵢ, where τ̂ᵢ keeps each tensor's largest deltas except the outliers.

    Args:
        density: Fraction of deltas to keep; at least one is kept.
        gamma: Fraction of the largest deltas to drop, rounded down.
    Holds: density 1 and gamma 0 give task arithmetic.
    Source: Davari and Belilovsky 2024, arXiv:2312.06795.
    """
    count = base.numel()
    outliers = min(count - 1, int(gamma * count))
    kept = min(count - outliers, max(1, round(density * count)))
    chunks = keep_rank_range(base, sources, [(outliers + 1, outliers + kept)] * len(sources))
    return add_to_base(base, map(sum_rows, chunks()), alpha)
