"""The uniform soup: the mean of the models."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.task_vectors import assemble_chunks, iter_delta_chunks, sum_rows


@merge_method("uniform", source="arXiv:2203.05482", whole=1)
def uniform(base: Tensor | None, sources: Sequence[Tensor]) -> Tensor:
    """Compute θ = Σ θᵢ / N.

    Holds: copies of one model give that model; θ = θ₀ + mean τᵢ for any θ₀; a single source is returned bit for bit.
    Source: Wortsman et al. 2022, arXiv:2203.05482.
    """
    return assemble_chunks((sum_rows(part).div_(len(sources)) for part in iter_delta_chunks(None, sources)), sources[0])
