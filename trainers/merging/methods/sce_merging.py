"""SCE: select the elements where the models differ most, weight models by energy, and erase minority signs."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import Annotated

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.task_vectors import add_to_base, iter_delta_chunks

TINY = 1e-6
"""mergekit's threshold: below this total mean square, the models are weighted equally. It also bounds the divisor."""


@merge_method("sce", source="arXiv:2408.07990", needs_base=True, scratch=12, whole=3)
def sce(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    select_topk: Annotated[float, Meta(ge=0, le=1)] = 1.0,
    alpha: Strength = 1.0,
) -> Tensor:
    """Compute θ = θ₀ + α·(mean of the selected τ̂ᵢ that have the sign of Σ τ̂ᵢ, weighted by ‖τ̂ᵢ‖²).

    Args:
        select_topk: Fraction of the elements with nonzero variance across the models to keep, largest variance first.
    Holds: with select_topk 1, one model or copies of it give that model. Deltas that cancel take the positive sign.
    Source: Wan et al. 2024, arXiv:2408.07990, as implemented in mergekit.
    """
    threshold = _find_threshold(base, sources, select_topk) if select_topk < 1 else None

    def select() -> Iterator[Tensor]:
        for deltas in iter_delta_chunks(base, sources, torch.float64):
            yield deltas if threshold is None else deltas.mul_(_compute_variance(deltas) >= threshold)

    energies = torch.zeros(len(sources), dtype=torch.float64)
    for deltas in select():
        energies += deltas.square_().sum(dim=1) / base.numel()
    weights = energies / energies.sum() if energies.sum() >= TINY else torch.full_like(energies, 1 / len(sources))

    def merge_agreeing(deltas: Tensor) -> Tensor:
        agrees = torch.where(deltas.sum(dim=0) >= 0, deltas > 0, deltas < 0).double()
        return (weights @ deltas.mul_(agrees)).div_((weights @ agrees).clamp_(min=TINY))

    return add_to_base(base, map(merge_agreeing, select()), alpha)


def _compute_variance(deltas: Tensor) -> Tensor:
    return (deltas - deltas.mean(dim=0)).square_().mean(dim=0).float()


def _find_threshold(base: Tensor, sources: Sequence[Tensor], fraction: float) -> float:
    """Return the smallest variance that is selected."""
    variances, start = np.empty(base.numel(), np.float32), 0
    for deltas in iter_delta_chunks(base, sources, torch.float64):
        variances[start : start + deltas.shape[1]] = _compute_variance(deltas).numpy()
        start += deltas.shape[1]
    if not (count := int(np.count_nonzero(variances) * fraction)):
        return inf
    variances.partition(-count)
    return float(variances[-count])
