"""Iso-C and Iso-CTS: task vectors merged with a flattened singular value spectrum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.svd import compute_deltas, concat_orthogonalized, truncate_svd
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


@merge_method("iso_cts", source="arXiv:2502.04959", needs_base=True, scratch=40)
def iso_cts(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    common: Annotated[float, Meta(gt=0, le=1)] = 0.8,
    alpha: Strength = 1.0,
) -> Tensor:
    """Compute θ = θ₀ + α·mean(σ)·U Vᵀ from the top singular vectors of Σ τᵢ and of each τᵢ's residual.

    Tensors that are not matrices become θ₀ + α·mean τᵢ.

    Args:
        common: Fraction of the rank given to the common subspace. The rest is divided among the models.
        alpha: Needs tuning, as for Iso-C.
    Holds: `common` 1 gives Iso-C; the update has a flat spectrum.
    Cost: N + 3 float64 SVDs per matrix.
    Source: Marczak et al. 2025, arXiv:2502.04959, section 4.3. We drop zero singular values.
    """
    total = sum_deltas(base, sources)
    if base.dim() != 2:
        return total.mul_(alpha / len(sources)).add_(base)
    rank, count = min(base.shape), len(sources)
    per_task = round((rank - int(rank * common)) / count)
    shared = truncate_svd(total, max(1, rank - per_task * count))
    parts = [shared]
    if per_task:
        residuals = (delta - shared.left @ (shared.left.T @ delta) for delta in compute_deltas(base, sources))
        parts = [*(truncate_svd(rest, per_task) for rest in residuals), shared]
    left, sizes, right = concat_orthogonalized(parts)
    return (left @ right.T).mul_(alpha * float(sizes.mean()) if len(sizes) else 0.0).add_(base)
