"""Averages of weights: the uniform soup, the weighted mean, checkpoint averaging and WiSE-FT."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, TypeAlias

from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import BySource, merge_method
from ripieno.trainers.merging.task_vectors import (
    add_to_base,
    assemble_chunks,
    combine_linearly,
    iter_delta_chunks,
    sum_rows,
)

Weight: TypeAlias = Annotated[float, Meta(gt=0, le=1e6)]


@merge_method("uniform", source="arXiv:2203.05482", whole=1)
def uniform(base: Tensor | None, sources: Sequence[Tensor]) -> Tensor:
    """Compute θ = Σ θᵢ / N.

    Holds: copies of one model give that model; θ = θ₀ + mean τᵢ for any θ₀; a single source is returned bit for bit.
    Source: Wortsman et al. 2022, arXiv:2203.05482.
    """
    return assemble_chunks((sum_rows(part).div_(len(sources)) for part in iter_delta_chunks(None, sources)), sources[0])


@merge_method("linear", source="arXiv:2203.05482", whole=1)
def linear(base: Tensor | None, sources: Sequence[Tensor], *, weight: Weight | BySource = 1.0) -> Tensor:
    """Compute θ = Σ wᵢ·θᵢ / Σ wᵢ.

    Holds: equal weights give the uniform soup; a weight of 2 equals listing the model twice.
    Source: Wortsman et al. 2022, arXiv:2203.05482. The name is mergekit's.
    """
    weights = weight if isinstance(weight, tuple) else (weight,) * len(sources)
    return combine_linearly(sources, [w / sum(weights) for w in weights])


@merge_method("lawa", source="arXiv:2209.14981", whole=1, chronological=True)
def lawa(base: Tensor | None, sources: Sequence[Tensor], *, latest: Annotated[int, Meta(ge=1)] = 6) -> Tensor:
    """Average the last `latest` sources, or all if there are fewer.

    Holds: 1 gives the last source; the number of sources gives the uniform soup.
    Source: Kaddour 2022, arXiv:2209.14981.
    """
    chosen = sources[-latest:]
    return combine_linearly(chosen, [1 / len(chosen)] * len(chosen))


@merge_method("ema", source="doi:10.1137/0330046", whole=1, chronological=True)
def ema(base: Tensor | None, sources: Sequence[Tensor], *, decay: Annotated[float, Meta(ge=0, lt=1)] = 0.9) -> Tensor:
    """Compute the moving average θ̄₁ = θ₁, θ̄ₜ = d·θ̄ₜ₋₁ + (1 - d)·θₜ, which spans about 1 / (1 - d) checkpoints.

    Holds: decay 0 gives the last source.
    Source: Polyak and Juditsky 1992, doi:10.1137/0330046, with exponentially decaying weights.
    """
    last = len(sources) - 1
    weights = [(1 - decay if number else 1.0) * decay ** (last - number) for number in range(len(sources))]
    return combine_linearly(sources, weights)


@merge_method("wise_ft", source="arXiv:2109.01903", needs_base=True, whole=1)
def wise_ft(base: Tensor, sources: Sequence[Tensor], *, alpha: Annotated[float, Meta(ge=0, le=1)] = 0.5) -> Tensor:
    """Compute θ = (1 - α)·θ₀ + α·mean θᵢ. A list of α values traces the curve between the two models.

    Holds: α = 0 gives the base and α = 1 the uniform soup.
    Source: Wortsman et al. 2022, arXiv:2109.01903.
    """
    return add_to_base(base, map(sum_rows, iter_delta_chunks(base, sources)), alpha / len(sources))
