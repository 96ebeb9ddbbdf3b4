"""Iso-C: the sum of the task vectors with a flattened singular value spectrum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.svd import truncate_svd
from ripieno.trainers.merging.task_vectors import sum_deltas


@merge_method("iso_c", source="arXiv:2502.04959", needs_base=True, scratch=24)
def iso_c(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    alpha: Strength = 1.0,
    convolutions: Literal["mean", "matrix"] = "mean",
) -> Tensor:
    """Compute θ = θ₀ + α·Δ. For matrices Δ = mean(σ)·U Vᵀ, where Σ τᵢ = U diag(σ) Vᵀ; otherwise Δ = mean τᵢ.

    Args:
        alpha: Needs tuning. Often between 1 and 3, and higher after short fine-tuning.
        convolutions: Treatment of tensors with 3 or more dimensions: "mean" as in the authors' code, or as a "matrix"
            [out, in·height·width].
    Holds: Δ has a flat spectrum and the nuclear norm of Σ τᵢ; N copies of τ give N times Iso-C of τ.
    Cost: one float64 SVD per matrix on the CPU; 1 s for 1000 x 1000.
    Source: Marczak et al. 2025, arXiv:2502.04959. We drop zero singular values before taking the mean, so that
        arbitrary null-space directions get no weight.
    """
    total = sum_deltas(base, sources)
    if total.dim() < 2 or (total.dim() > 2 and convolutions == "mean"):
        return total.mul_(alpha / len(sources)).add_(base)
    left, sigma, right = truncate_svd(total.flatten(1), min(total.flatten(1).shape))
    if not len(sigma):
        return base.clone()
    isotropic: Tensor = (left @ right.T).mul_(alpha * float(sigma.mean()))
    return isotropic.view(base.shape).add_(base)
