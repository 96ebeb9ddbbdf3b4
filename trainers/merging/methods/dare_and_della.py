"""DARE and DELLA: drop deltas at random and rescale the rest. DELLA favors keeping the larger ones."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, TypeAlias

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.sign_election import merge_by_sign_election
from ripieno.trainers.merging.task_vector_sparsification import (
    compute_l1_ratios,
    keep_at_random,
    keep_by_rank,
    scale_models,
)
from ripieno.trainers.merging.task_vectors import add_to_base, sum_rows

Density: TypeAlias = Annotated[float, Meta(gt=0, le=1)]
Seed: TypeAlias = Annotated[int, Meta(ge=0, le=1_000_000)]


@merge_method("dare", source="arXiv:2311.03099", needs_base=True, whole=1)
def dare(
    base: Tensor, sources: Sequence[Tensor], *, density: Density = 0.5, alpha: Strength = 0.3, seed: Seed = 0
) -> Tensor:
    """Compute θ = θ₀ + α Σ mᵢ·τᵢ / density, where mᵢ is a Bernoulli(density) mask.

    Args:
        density: The paper keeps 0.1 of the small deltas of language models; larger deltas need more.
        seed: Masks depend on the seed and the deltas, not on the order of models, tensors or shards.
    Holds: density 1 gives task arithmetic, as does the mean over many seeds.
    Source: Yu et al. 2024, arXiv:2311.03099.
    """
    kept = keep_at_random(base, sources, [density] * len(sources), seed)
    return add_to_base(base, map(sum_rows, kept()), alpha / density)


@merge_method("dare_ties", source="arXiv:2311.03099", needs_base=True, whole=1)
def dare_ties(
    base: Tensor, sources: Sequence[Tensor], *, density: Density = 0.5, alpha: Strength = 0.5, seed: Seed = 0
) -> Tensor:
    """Compute θ = θ₀ + α·(sum of the τ̃ᵢ = mᵢ·τᵢ / density with the elected sign Σ τ̃ᵢ). Options as in `dare`.

    TIES takes the mean of the agreeing deltas. Here that would compensate twice for the dropped ones, so they are
    summed.

    Holds: density 1 gives TIES with density 1 and combine "sum"; one model gives DARE.
    Source: Yu et al. 2024, arXiv:2311.03099, with the sign election of Yadav et al. 2023, arXiv:2306.01708.
    """
    return merge_by_sign_election(base, keep_at_random(base, sources, [density] * len(sources), seed), alpha / density)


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
