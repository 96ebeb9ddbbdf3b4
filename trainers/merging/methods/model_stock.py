"""Model Stock: the mean of the models, shrunk toward the base according to their disagreement."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor
from torch.nn.functional import normalize

from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.task_vectors import (
    CHUNK,
    MAX_CHUNK_ELEMENTS,
    add_to_base,
    compute_mean_cosine,
    iter_delta_chunks,
    sum_rows,
)


@merge_method("model_stock", source="arXiv:2403.19522", needs_base=True, fewest=2, whole=1)
def model_stock(base: Tensor, sources: Sequence[Tensor], *, by_row: bool = False) -> Tensor:
    """Compute θ = θ₀ + t·mean τᵢ with t = N·c / (1 + (N - 1)·c), where c is the tensor's mean pairwise cosine.

    t is the optimal shrinkage for the mean of N vectors with a shared direction and independent noise.

    Args:
        by_row: Compute c separately for each matrix row or convolution filter.
    Holds: c = 1 gives the mean and c = 0 the base. Unlike the published code, we clamp c to [0, 1]; a negative c would
    step backward (t = -18 for two models at c = -0.9).
    Source: Jang, Yun, Han 2024, arXiv:2403.19522.
    """
    if by_row and base.dim() > 1:
        return add_to_base(base, _iter_row_steps(base.flatten(1), [source.flatten(1) for source in sources]))
    ratio = float(_compute_ratio(torch.tensor(compute_mean_cosine(base, sources), dtype=torch.float64), len(sources)))
    return add_to_base(base, map(sum_rows, iter_delta_chunks(base, sources)), ratio / len(sources))


def _compute_ratio(cosines: Tensor, count: int) -> Tensor:
    """Return t for each mean cosine of `count` task vectors."""
    common = cosines.clamp(0, 1)
    return count * common / (1 + (count - 1) * common)


def _iter_row_steps(base: Tensor, sources: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield t·mean τᵢ of a matrix in chunks of rows."""
    count = len(sources)
    step = max(1, MAX_CHUNK_ELEMENTS // count // base.shape[1])
    for rows, *others in zip(*(matrix.split(step) for matrix in (base, *sources)), strict=True):
        changes = torch.stack([other.double() - rows.double() for other in others])
        directions = normalize(changes, dim=2)
        cross_terms = directions.sum(0).square().sum(1) - directions.square().sum((0, 2))
        steps = changes.mean(0) * _compute_ratio(cross_terms / (count * (count - 1)), count).unsqueeze(1)
        yield from steps.flatten().split(CHUNK)
