"""Spherical interpolation, which preserves the norm: SLERP for two models, and the Karcher mean for any number."""

from __future__ import annotations

from collections.abc import Sequence
from math import acos, sin
from typing import Annotated

import torch
from msgspec import Meta
from torch import Tensor

from ripieno.trainers.merging.method_interface import merge_method
from ripieno.trainers.merging.task_vectors import (
    add_to_base,
    combine_linearly,
    compute_gram,
    iter_delta_chunks,
    sum_rows,
)

PARALLEL = 0.9995
"""Above this |cosine| the formula is ill-conditioned, and interpolation is linear."""

TINY = 1e-8
"""Tensors with a smaller norm are treated as zero."""
STEPS = 100
"""Maximum number of iterations. Models with a shared initialization need three or four."""

TOLERANCE = 1e-7
"""Convergence threshold on the step, in radians."""


@merge_method("slerp", source="doi:10.1145/325334.325242", fewest=2, most=2, whole=1)
def slerp(base: Tensor | None, sources: Sequence[Tensor], *, t: Annotated[float, Meta(ge=0, le=1)] = 0.5) -> Tensor:
    """Compute θ = (sin((1 - t)·o)·a + sin(t·o)·b) / sin o, where o is the angle between tensors a and b.

    Holds: t = 0 and t = 1 give the first and second source bit for bit; slerp(t, a, b) = slerp(1 - t, b, a); unit
    inputs give a unit result; parallel, antipodal and zero inputs are interpolated linearly.
    Source: Shoemake 1985, doi:10.1145/325334.325242; per tensor and with mergekit's threshold.
    """
    first, second = sources
    first_weight, second_weight = _compute_coefficients(compute_gram(None, sources), t)
    if second_weight == 0:
        return first.clone()
    if first_weight == 0:
        return second.clone()
    return combine_linearly(sources, [first_weight, second_weight])


@merge_method("nuslerp", source="doi:10.1145/325334.325242", needs_base=True, fewest=2, most=2, whole=1)
def nuslerp(base: Tensor, sources: Sequence[Tensor], *, t: Annotated[float, Meta(ge=0, le=1)] = 0.5) -> Tensor:
    """Compute θ = θ₀ + SLERP(τ₁, τ₂). This preserves the task vectors' length, which averaging would shrink.

    t = 0 gives the first source and t = 1 the second.

    Source: mergekit's method of this name, with a base; Shoemake 1985, doi:10.1145/325334.325242.
    """
    factors = torch.tensor(_compute_coefficients(compute_gram(base, sources), t), dtype=torch.float64).unsqueeze(1)
    return add_to_base(base, (sum_rows(part.mul_(factors)) for part in iter_delta_chunks(base, sources, torch.float64)))


def _compute_coefficients(products: Tensor, t: float) -> tuple[float, float]:
    """Return the SLERP coefficients at `t` of two vectors, given their Gram matrix."""
    norms = products.diagonal().sqrt()
    if float(norms.min()) > TINY:
        cosine = float(products[0, 1] / (norms[0] * norms[1]))
        if abs(cosine) <= PARALLEL:
            angle = acos(cosine)
            return sin((1 - t) * angle) / sin(angle), sin(t * angle) / sin(angle)
    return 1.0 - t, t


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


def find_mean_direction(cosines: Tensor, steps: int = STEPS, tolerance: float = TOLERANCE) -> Tensor:
    """Return u as coefficients [N] of unit vectors with the given cosines [N, N]."""
    u = torch.full_like(cosines[0], 1.0)
    u /= (u @ cosines @ u).sqrt()
    for _ in range(min(steps, STEPS)):
        near = (cosines @ u).clamp(-1, 1)
        angles = near.acos()
        pulls = torch.where(angles > TOLERANCE, angles / angles.sin(), 1.0) / len(u)
        step = pulls - (pulls @ near) * u  # tangent step toward the mean
        length = (step @ cosines @ step).clamp(min=0).sqrt()
        if float(length) < max(tolerance, TOLERANCE):
            break
        u = length.cos() * u + length.sin() / length * step
    return u
