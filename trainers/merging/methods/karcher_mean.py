"""The Karcher mean: the SLERP midpoint generalized to any number of models."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.task_vectors import combine_linearly, compute_gram

STEPS = 100
"""Maximum number of iterations. Models with a shared initialization need three or four."""

NEAR = 1e-7
"""Convergence threshold on the step, in radians."""


@merge_method("karcher", source="doi:10.1002/cpa.3160300502", fewest=2, whole=1)
def karcher(base: Tensor | None, sources: Sequence[Tensor]) -> Tensor:
    """Compute θ = (mean ‖θᵢ‖)·u, where the unit vector u minimizes Σ angle(u, θᵢ)².

    Falls back to the arithmetic mean if a tensor is zero, or if two are 90° or more apart so that u may not be unique.

    Holds: two models of equal norm give SLERP at 0.5; copies of a model give that model; the norm is the mean norm.
    Cost: one pass for the inner products. u is a linear combination of the models, so only N coefficients are iterated.
    Source: Karcher 1977, doi:10.1002/cpa.3160300502; per tensor, as in mergekit.
    """
    products = compute_gram(None, sources)
    norms = products.diagonal().sqrt()
    weights = torch.full_like(norms, 1 / len(sources))
    if bool((products > 0).all()):
        weights = find_mean_direction(products / norms.outer(norms)) * norms.mean() / norms
    return combine_linearly(sources, weights.tolist())


def find_mean_direction(cosines: Tensor, steps: int = STEPS, tolerance: float = NEAR) -> Tensor:
    """Return u as coefficients [N] of unit vectors with the given cosines [N, N]."""
    u = torch.full_like(cosines[0], 1.0)
    u /= (u @ cosines @ u).sqrt()
    for _ in range(min(steps, STEPS)):
        near = (cosines @ u).clamp(-1, 1)
        angles = near.acos()
        pulls = torch.where(angles > NEAR, angles / angles.sin(), 1.0) / len(u)
        step = pulls - (pulls @ near) * u  # tangent step toward the mean
        length = (step @ cosines @ step).clamp(min=0).sqrt()
        if float(length) < max(tolerance, NEAR):
            break
        u = length.cos() * u + length.sin() / length * step
    return u
