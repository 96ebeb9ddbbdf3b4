"""The weighted mean of the models."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, TypeAlias

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import BySource, merge_method
from ripieno.trainers.merging.task_vectors import combine_linearly

Weight: TypeAlias = Annotated[float, Meta(gt=0, le=1e6)]


@merge_method("linear", source="arXiv:2203.05482", whole=1)
def linear(base: Tensor | None, sources: Sequence[Tensor], *, weight: Weight | BySource = 1.0) -> Tensor:
    """Compute θ = Σ wᵢ·θᵢ / Σ wᵢ.

    Holds: equal weights give the uniform soup; a weight of 2 equals listing the model twice.
    Source: Wortsman et al. 2022, arXiv:2203.05482. The name is mergekit's.
    """
    weights = weight if isinstance(weight, tuple) else (weight,) * len(sources)
    return combine_linearly(sources, [one / sum(weights) for one in weights])
