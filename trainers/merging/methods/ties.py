"""TIES: trim small deltas, elect a sign per element, and merge the deltas that agree with it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.sign_election import merge_by_sign_election
from ripieno.trainers.merging.task_vector_sparsification import keep_largest


@merge_method("ties", source="arXiv:2306.01708", needs_base=True, scratch=7, whole=3)
def ties(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    density: Annotated[float, Meta(gt=0, le=1)] = 0.2,
    alpha: Strength = 1.0,
    combine: Literal["mean", "sum"] = "mean",
) -> Tensor:
    """Compute θ = θ₀ + α·(mean or sum of the trimmed τ̂ᵢ that have the elected sign γ = sign Σ τ̂ᵢ).

    Args:
        density: Fraction of each tensor's largest deltas to keep. At least one is kept, and so are ties.
        combine: "mean" divides by the number of agreeing models, as in the paper; "sum" does not.
    Holds: one model with density 1 and α 1 gives that model; equal signs with density 1 give the mean; source order
    does not matter; zero deltas are not counted. Where deltas cancel exactly, the tensor's majority sign is used; if
    that is also tied, the base value stays.
    Source: Yadav et al. 2023, arXiv:2306.01708. The authors trim over the whole model. We trim per tensor, which allows
        streaming and scored the same where both were measured.
    """
    kept = keep_largest(base, sources, [density] * len(sources))
    return merge_by_sign_election(base, kept, alpha, [1.0] * len(sources) if combine == "mean" else ())
