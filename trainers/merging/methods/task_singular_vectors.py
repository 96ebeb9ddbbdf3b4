"""TSV-M: the top singular vectors of each task vector, orthogonalized across tasks."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.svd import compute_deltas, concat_orthogonalized, truncate_svd
from ripieno.trainers.merging.task_vectors import sum_deltas


@merge_method("tsv_m", source="arXiv:2412.00081", needs_base=True, scratch=40)
def tsv_m(base: Tensor, sources: Sequence[Tensor], *, alpha: Strength = 1.0) -> Tensor:
    """Compute θ = θ₀ + α·U diag(σ) Vᵀ, where U and V are the orthogonalized top 1/N singular vectors of each τᵢ.

    Tensors that are not matrices become θ₀ + α·mean τᵢ.

    Holds: one model with α 1 gives that model; task vectors with disjoint rows and columns, each of at most 1/N of the
    full rank, are summed unchanged.
    Cost: N + 2 float64 SVDs per matrix.
    Source: Gargiulo et al. 2025, arXiv:2412.00081. We drop zero singular values.
    """
    if base.dim() != 2:
        return sum_deltas(base, sources).mul_(alpha / len(sources)).add_(base)
    count = max(1, min(base.shape) // len(sources))
    left, sizes, right = concat_orthogonalized([truncate_svd(delta, count) for delta in compute_deltas(base, sources)])
    return ((left * (alpha * sizes)) @ right.T).add_(base)
