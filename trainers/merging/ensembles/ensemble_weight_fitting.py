"""Methods for fitting ensemble weights to predictions on labeled samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from ripieno.trainers.merging.ensembles.conformal_intervals import calibrate_quantiles, minimize_pinball_loss
from ripieno.trainers.merging.ensembles.greedy_selection import fit_greedy_weights
from ripieno.trainers.merging.ensembles.predictions import MemberPredictions
from ripieno.trainers.merging.ensembles.stacking import fit_stacked_weights

TOLERANCE = 1e-10
"""Tolerance of the optimality conditions, relative to the problem's largest entry."""


Weighting: TypeAlias = Literal["exact", "greedy", "stacked", "equal"]


def fit_exact_weights(predicted: MemberPredictions) -> Tensor:
    """Return the float64 [members] weights on the simplex that minimize the squared error.

    This is the Brier score for classification; quantiles use the pinball loss. On these samples no single member and no
    other weights do better. See `minimize_on_simplex` and `minimize_pinball_loss`.
    """
    if predicted.quantiles:
        return minimize_pinball_loss(predicted)
    members, targets = predicted.members.flatten(1), predicted.targets.flatten()
    return minimize_on_simplex(members @ members.T, members @ targets)


def make_uniform_weights(predicted: MemberPredictions) -> Tensor:
    """Return uniform weights, which cannot overfit a small validation set."""
    count = len(predicted.members)
    return torch.full((count,), 1 / count, dtype=torch.float64)


def fit_ensemble_weights(weighting: str, predicted: MemberPredictions) -> Tensor:
    """Fit the `weights` buffer of the ensemble module: [members], or [members + 1, outputs] if set per output."""
    return (
        calibrate_quantiles(WEIGHTINGS[weighting], predicted)
        if predicted.quantiles
        else WEIGHTINGS[weighting](predicted)
    )


def is_fitted(weighting: str, predicted: MemberPredictions) -> bool:
    """Return whether the weights depend on the targets, which makes scores on the same samples optimistic."""
    return weighting != "equal" or bool(predicted.quantiles)


WEIGHTINGS: Mapping[str, Callable[[MemberPredictions], Tensor]] = {
    "exact": fit_exact_weights,
    "greedy": fit_greedy_weights,
    "stacked": fit_stacked_weights,
    "equal": make_uniform_weights,
}


def minimize_on_simplex(gram: Tensor, linear: Tensor) -> Tensor:
    """Return argmin ½·wᵀGw - cᵀw over w >= 0, Σw = 1, as float64 [n].

    An active-set method that starts at the best vertex. Each step solves exactly for the free variables, drops any that
    reach 0, and frees the variable with the steepest descent.

    Args:
        gram: G, symmetric positive semidefinite [n, n]. If it is singular, any minimizer may be returned.
        linear: c, [n].
    Holds: with g = Gw - c, gᵢ = μ where wᵢ > 0 and gᵢ >= μ - TOLERANCE elsewhere, relative to the problem's scale.
    Cost: O(n³) per step and about n steps; milliseconds for an ensemble.
    """
    gram, linear = gram.double(), linear.double()
    scale = max(float(gram.abs().max()), float(linear.abs().max()), torch.finfo(torch.float64).tiny)
    gram, linear = gram / scale, linear / scale
    count = len(linear)
    free = [int((gram.diagonal() / 2 - linear).argmin())]
    weights = torch.zeros(count, dtype=torch.float64)
    weights[free[0]] = 1.0
    for _ in range(20 * count + 20):
        weights = _solve_free(gram, linear, weights, free)
        slopes = gram @ weights - linear
        outside = [index for index in range(count) if index not in free]
        level = float(slopes[free].mean())
        entering = min(outside, key=lambda index: (float(slopes[index]), index), default=None)
        if entering is None or float(slopes[entering]) >= level - TOLERANCE:
            break
        free.append(entering)
    return weights / weights.sum()


def _solve_free(gram: Tensor, linear: Tensor, weights: Tensor, free: list[int]) -> Tensor:
    """Move from `weights` to the minimum over the variables in `free`, removing those that reach 0."""
    while True:
        target = _solve_kkt(gram[free][:, free], linear[free])
        if bool((target >= 0).all()):
            return torch.zeros_like(weights).index_put_((torch.tensor(free),), target)
        now = weights[free]
        falling = target < 0
        steps = torch.where(falling, now / (now - target).where(falling, torch.ones(())), torch.inf)
        leaving = int(steps.argmin())
        weights = weights.index_put((torch.tensor(free),), (now + float(steps[leaving]) * (target - now)).clamp_min(0))
        weights[free.pop(leaving)] = 0.0


def _solve_kkt(gram: Tensor, linear: Tensor) -> Tensor:
    """Solve the KKT system of ½·wᵀGw - cᵀw with Σw = 1. Duplicate members get the minimum-norm solution."""
    count = len(linear)
    system = torch.ones(count + 1, count + 1, dtype=torch.float64)
    system[:count, :count] = gram
    system[count, count] = 0.0
    right = torch.cat((linear, torch.ones(1, dtype=torch.float64)))
    solution: Tensor = torch.linalg.lstsq(system, right.unsqueeze(1), driver="gelsd").solution
    return solution[:count, 0]
