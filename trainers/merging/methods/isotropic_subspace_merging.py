"""Iso-CTS: Iso-C over a common subspace and task-specific subspaces."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.svd import compute_deltas, concat_orthogonalized, truncate_svd
from ripieno.trainers.merging.task_vectors import sum_deltas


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
    each = round((rank - int(rank * common)) / count)
    shared = truncate_svd(total, max(1, rank - each * count))
    parts = [shared]
    if each:
        rests = (delta - shared.left @ (shared.left.T @ delta) for delta in compute_deltas(base, sources))
        parts = [*(truncate_svd(rest, each) for rest in rests), shared]
    left, sizes, right = concat_orthogonalized(parts)
    return (left @ right.T).mul_(alpha * float(sizes.mean()) if len(sizes) else 0.0).add_(base)
