"""Merge methods with per-model weights and densities, as in mergekit.

TIES, DARE and task arithmetic are variants of one pipeline: sparsify each task vector, weight it, and sum with or
without sign election.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Literal, cast

import torch
from torch import Tensor

from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.methods.spherical_interpolation import find_mean_direction, karcher, nuslerp, slerp
from ripieno.trainers.merging.sign_election import merge_by_sign_election
from ripieno.trainers.merging.task_vector_sparsification import (
    ChunkFactory,
    compute_l1_ratios,
    keep_at_random,
    keep_by_rank,
    keep_exact_ranks,
    scale_models,
)
from ripieno.trainers.merging.task_vectors import (
    add_to_base,
    combine_linearly,
    compute_gram,
    get_delta_dtype,
    iter_delta_chunks,
    sum_rows,
)

EPSILON = 1e-8


@merge_method("linear", source="arXiv:2203.05482", whole=1)
def linear(
    base: Tensor | None, sources: Sequence[Tensor], *, weight: Sequence[float] = (), normalize: bool = True
) -> Tensor:
    """Compute Σ wᵢ·θᵢ, divided by Σ wᵢ if `normalize`."""
    total = sum(weight) if normalize else 1.0
    return combine_linearly(sources, [w / total for w in weight])


@merge_method("slerp", source=slerp.source, fewest=2, most=2, whole=1)
def weighted_slerp(base: Tensor | None, sources: Sequence[Tensor], *, weight: Sequence[float] = ()) -> Tensor:
    """Compute SLERP with t equal to the second model's share of the weights."""
    return slerp.function(None, sources, t=weight[1] / sum(weight))


@merge_method("nuslerp", source=nuslerp.source, needs_base=True, fewest=2, most=2, whole=1)
def weighted_nuslerp(base: Tensor, sources: Sequence[Tensor], *, weight: Sequence[float] = ()) -> Tensor:
    """Compute SLERP of the task vectors, with t equal to the second model's share of the weights."""
    return nuslerp.function(base, sources, t=weight[1] / sum(weight))


@merge_method("multislerp", source="mergekit", whole=1)
def multislerp(
    base: Tensor | None, sources: Sequence[Tensor], *, weight: Sequence[float] = (), normalize: bool = True
) -> Tensor:
    """Give the weighted mean of the directions the weighted mean of the norms: of task vectors, if there is a base."""
    if len(sources) == 1:
        return sources[0].clone()
    products = compute_gram(base, sources)
    norms = products.diagonal().sqrt()
    shares = torch.tensor(weight, dtype=norms.dtype) / (sum(weight) if normalize else 1.0)
    factors = shares / (norms + EPSILON)
    length = (factors @ products @ factors).clamp(min=0).sqrt()
    factors = factors / length * (shares @ norms) if length >= EPSILON else shares  # opposite directions have no mean
    if base is None:
        return combine_linearly(sources, factors.tolist())
    return combine_linearly([base, *sources], [1 - float(factors.sum()), *factors.tolist()])


@merge_method("karcher", source=karcher.source, whole=1)
def iterated_karcher(
    base: Tensor | None, sources: Sequence[Tensor], *, max_iter: float = 10, tol: float = 1e-5
) -> Tensor:
    """Compute the Karcher mean at any angle short of 180°. Tensors with a norm up to `tol` have no direction."""
    products = compute_gram(None, sources)
    norms = products.diagonal().sqrt()
    factors, valid = torch.zeros_like(norms), norms > max(tol, 0)
    cosines = (products / norms.outer(norms))[valid][:, valid]
    if not len(cosines) or min(cosines.min() + 1, cosines.mean()) < EPSILON:  # no direction, or opposite ones
        factors += 1 / len(sources)
    else:
        factors[valid] = find_mean_direction(cosines, int(max_iter), tol) * norms.mean() / norms[valid]
    return combine_linearly(sources, factors.tolist())


@merge_method("nearswap", source="mergekit", needs_base=True, most=1, scratch=8)
def nearswap(base: Tensor, sources: Sequence[Tensor], *, t: float = 0.0) -> Tensor:
    """Move each element of the base toward the model's by at most `t`."""
    start, end = (tensor.to(torch.promote_types(base.dtype, torch.float32)) for tensor in (base, sources[0]))
    return start.lerp(end, (t / (end - start).abs_().clamp_(min=1e-6)).clamp_(0, 1))


@merge_method("arcee_fusion", source="mergekit", needs_base=True, most=1, scratch=12)
def arcee_fusion(base: Tensor, sources: Sequence[Tensor]) -> Tensor:
    """Take the model's elements whose importance is 1.5 interquartile ranges above the median, and else the base's.

    An element's importance is its change times the KL divergence between the softmaxes of its row in both models.
    """
    start, end = (tensor.to(torch.promote_types(base.dtype, torch.float32)) for tensor in (base, sources[0]))
    p, q = (tensor.softmax(-1).add_(EPSILON) for tensor in (end, start))
    importance = (end - start).abs_() * (p * (p / q).log_()).sum(-1, keepdim=True)
    flat = importance.reshape(-1)
    low, median, high = (flat.kthvalue(1 + (len(flat) - 1) * quarter // 4).values for quarter in (1, 2, 3))
    return torch.where(importance >= median + 1.5 * (high - low), end, start)


@merge_method("task vectors", source="arXiv:2306.01708", needs_base=True, scratch=16, whole=3)
def task_vectors(
    base: Tensor,
    sources: Sequence[Tensor],
    *,
    weight: Sequence[float] = (),
    density: Sequence[float] = (),
    gamma: Sequence[float] = (),
    epsilon: Sequence[float] = (),
    keep: Literal["all", "largest", "middle", "random", "ranked"] = "all",
    elect: bool = False,
    rescale: bool = False,
    normalize: bool = False,
    strength: float = 1.0,
    seed: int = 0,
) -> Tensor:
    """Compute θ₀ + strength·Σ wᵢ·τ̂ᵢ.

    Args:
        weight, density, gamma, epsilon: One value per model.
        keep: The sparsification that gives τ̂: none, or that of TIES, Breadcrumbs, DARE or DELLA.
        elect: Sum only the deltas that have the elected sign. Deltas that cancel take the positive sign.
        rescale: Restore the L1 norm of each sparsified task vector.
        normalize: Divide each element by the total weight of the contributing models.
    """
    size, chunks = base.numel(), cast(ChunkFactory, partial(iter_delta_chunks, base, sources))
    counts = [int(share * size) for share in density]
    if keep == "largest":
        chunks = keep_exact_ranks(base, sources, [(1, max(count, 1)) for count in counts])
    elif keep == "middle":
        outliers = [min(int(share * size), size - max(count, 1)) for share, count in zip(gamma, counts, strict=True)]
        ranks = [(top + 1, top + max(count, 1)) for top, count in zip(outliers, counts, strict=True)]
        chunks = keep_exact_ranks(base, sources, ranks)
    elif keep == "random":
        chunks = keep_at_random(base, sources, density, seed)
    elif keep == "ranked":
        chunks = keep_by_rank(base, sources, density, epsilon, seed)
    factors = list(weight)
    if keep != "all":
        ratios = compute_l1_ratios(base, sources, chunks) if rescale else [1.0] * len(sources)
        amounts = counts if keep == "middle" else density
        factors = [w * ratio if amount else 0.0 for w, ratio, amount in zip(weight, ratios, amounts, strict=True)]
    weighted = scale_models(chunks, factors, get_delta_dtype(base.dtype))
    if elect:
        return merge_by_sign_election(base, weighted, strength, weight if normalize else (), tie_sign=1)
    return add_to_base(base, map(sum_rows, weighted()), strength / ((sum(weight) or 1.0) if normalize else 1.0))
