"""DELLA: drop deltas at random, favoring the larger ones, and merge those whose signs agree."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.methods.dare import Density, Seed
from ripieno.trainers.merging.sign_election import merge_by_sign_election
from ripieno.trainers.merging.task_vector_sparsification import compute_l1_ratios, keep_by_rank, scale_models


@merge_method("della", source="arXiv:2406.11617", needs_base=True, scratch=16, whole=2)
def della(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    density: Density = 0.5,
    epsilon: Annotated[float, Meta(ge=0, le=0.5)] = 0.15,
    alpha: Strength = 1.0,
    seed: Seed = 0,
) -> Tensor:
    """Compute θ = θ₀ + α·(mean of the sparsified τ̃ᵢ that have the elected sign).

    Within each row, the keep probability rises with the rank of |τᵢ| from density - epsilon to density + epsilon.

    Args:
        epsilon: Reduced if necessary to keep the probabilities between 0 and 1.
        seed: Masks depend on the seed and the deltas, not on the order of models, tensors or shards.
    Holds: density 1 gives TIES with density 1.
    Source: Deep et al. 2024, arXiv:2406.11617. As in mergekit, τ̃ᵢ is rescaled to the L1 norm of τᵢ.
    """
    count = len(sources)
    kept = keep_by_rank(base, sources, [density] * count, [epsilon] * count, seed)
    rescaled = scale_models(kept, compute_l1_ratios(base, sources, kept))
    return merge_by_sign_election(base, rescaled, alpha, [1.0] * count)
