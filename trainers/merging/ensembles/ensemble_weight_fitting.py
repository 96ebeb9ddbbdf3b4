"""Methods for fitting ensemble weights to predictions on labeled samples."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import Literal, TypeAlias
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.merging.ensembles.conformal_intervals import calibrate_quantiles, minimize_pinball_loss
from ripieno.trainers.merging.ensembles.predictions import MemberPredictions
from ripieno.trainers.standalone_predictor import MIN_PROBABILITY

ROUNDS = 50
"""Number of members added per selection."""

BAGS = 20
"""Number of selections to average, each from just over half of the members."""


Loss: TypeAlias = Callable[[Tensor], Tensor]
"""Maps n candidate mean predictions [n, …] to finite losses [n]."""
PRIOR_STRENGTH = 10.0
"""Strength of the prior toward uniform weights, in samples. About ten informative ones move a weight by 0.5."""
TOLERANCE = 1e-10
"""Tolerance of the optimality conditions, relative to the problem's largest entry."""


Weighting: TypeAlias = Literal["exact", "greedy", "stacked", "equal"]


def fit_greedy_weights(predicted: MemberPredictions) -> Tensor:
    """Return float64 [members] weights on the simplex, by bagged greedy selection.

    Minimizes the cross-entropy of the mean probabilities, the squared error, or the pinball loss for quantiles.

    Holds: member order does not change the weights, because bags are seeded by the predictions. Among identical members
    the first is chosen.
    Source: Caruana et al. 2004, Ensemble selection from libraries of models. Our bags hold more than half of the
        members, so that an ensemble of two still has a choice.
    """
    loss: Loss
    if predicted.is_regression:
        parts = predicted.targets - predicted.members
        loss = (
            partial(_pinball, torch.tensor(predicted.quantiles).double())
            if predicted.quantiles
            else _compute_squared_error
        )
    else:  # cross-entropy needs only the probability of the true class
        parts, loss = torch.einsum("msc,sc->ms", predicted.members, predicted.targets), _cross_entropy
    marks = [crc32(member.numpy().tobytes()) for member in predicted.members]
    weights = torch.zeros(len(marks), dtype=torch.float64)
    for bag in range(BAGS):
        shuffled = sorted(range(len(marks)), key=lambda member: (Random(f"{marks[member]} {bag}").random(), member))
        members = sorted(shuffled[: len(marks) // 2 + 1])
        weights[members] += select(parts[members], loss)
    return weights / BAGS


def select(parts: Tensor, loss: Loss, rounds: int = ROUNDS) -> Tensor:
    """Return each member's selection frequency at the best round, as float64 [members] with sum 1.

    `parts` [members, …] are the values whose mean the loss takes. Ties go to the first member and round.

    Holds: the loss is at most that of the best single member.
    Cost: `rounds` evaluations of the loss for all members.
    """
    counts, total = torch.zeros(len(parts), dtype=torch.float64), torch.zeros_like(parts[0])
    best, best_loss = counts, inf
    for size in range(1, rounds + 1):
        losses: Sequence[float] = loss((parts + total) / size).tolist()
        pick = losses.index(min(losses))
        counts[pick] += 1
        total += parts[pick]
        if losses[pick] < best_loss:
            best, best_loss = counts / size, losses[pick]
    return best


def _cross_entropy(probabilities: Tensor) -> Tensor:
    return -probabilities.clamp_min(MIN_PROBABILITY).log().mean(dim=1)


def _compute_squared_error(errors: Tensor) -> Tensor:
    return errors.square().flatten(1).mean(dim=1)


def _pinball(levels: Tensor, errors: Tensor) -> Tensor:
    return torch.maximum(levels * errors, (levels - 1) * errors).flatten(1).mean(dim=1)


def fit_stacked_weights(predicted: MemberPredictions) -> Tensor:
    """Fit the float64 [members + 1, outputs] weights of `Stacked`: non-negative weights, with biases in the last row.

    Members count more for the classes they predict well, and overconfidence and constant offsets are corrected. A
    Gaussian prior pulls weights toward 1 / members and class biases toward 0, so few samples leave the weights nearly
    uniform. For quantiles, each level has weights with sum 1 and no bias.

    Exact: the unique minimum of the regularized cross-entropy or squared error.
    Source: Wolpert 1992; Breiman 1996 for non-negative weights. We add the prior.
    """
    if predicted.quantiles:
        return _fit_quantiles(predicted)
    return _fit_regression(predicted) if predicted.is_regression else _fit_classification(predicted)


def _fit_classification(predicted: MemberPredictions) -> Tensor:
    """Fit multinomial logistic regression with logits Σᵢ wᵢ·log pᵢ + b and one slope per member and class."""
    from scipy.optimize import Bounds, minimize  # imported late: takes half a second

    count, samples, classes = predicted.members.shape
    parts = torch.cat((predicted.members.clamp_min(MIN_PROBABILITY).log(), torch.ones(1, samples, classes)))
    prior = torch.full((count + 1, classes), 1 / count, dtype=torch.float64)
    prior[-1] = 0

    def loss_and_slopes(flat: np.ndarray) -> tuple[float, np.ndarray]:
        weights = torch.from_numpy(flat).view(count + 1, classes)
        log_probabilities = torch.einsum("msc,mc->sc", parts, weights).log_softmax(dim=1)
        moved = weights - prior
        loss = PRIOR_STRENGTH * moved.square().sum() - (log_probabilities * predicted.targets).sum()
        slopes = 2 * PRIOR_STRENGTH * moved + torch.einsum(
            "msc,sc->mc", parts, log_probabilities.exp() - predicted.targets
        )
        return float(loss) / samples, (slopes / samples).flatten().numpy()

    lower_bounds = np.zeros((count + 1, classes))
    lower_bounds[-1] = -np.inf
    found = minimize(
        loss_and_slopes,
        prior.flatten().numpy(),
        jac=True,
        method="L-BFGS-B",
        bounds=Bounds(lower_bounds.flatten(), np.inf),
    )
    return torch.from_numpy(found.x).view(count + 1, classes)


def _fit_regression(predicted: MemberPredictions) -> Tensor:
    """Fit Σᵢ wᵢ·yᵢ + b by least squares, with the prior scaled by the uniform ensemble's error."""
    from scipy.optimize import nnls

    means, target_means = predicted.members.mean(dim=1), predicted.targets.mean(dim=0)
    members, outputs = (predicted.members - means[:, None]).numpy(), (predicted.targets - target_means).numpy()
    count = len(members)
    weights = torch.empty(count + 1, len(target_means), dtype=torch.float64)
    for output, target in enumerate(outputs.T):
        own = members[:, :, output].T  # [samples, members]
        penalty = np.sqrt(PRIOR_STRENGTH) * np.std(own.mean(axis=1) - target)
        system = np.vstack((own, penalty * np.eye(count)))
        found, _ = nnls(system, np.append(target, np.full(count, penalty / count)))
        weights[:-1, output] = torch.from_numpy(found)
    weights[-1] = target_means - (weights[:-1] * means).sum(dim=0)
    return weights


def _fit_quantiles(predicted: MemberPredictions) -> Tensor:
    levels = [
        replace(
            predicted,
            members=predicted.members[..., [index]],
            targets=predicted.targets[:, [index]],
            quantiles=(level,),
        )
        for index, level in enumerate(predicted.quantiles)
    ]
    return torch.stack([torch.cat((minimize_pinball_loss(level), torch.zeros(1))) for level in levels], dim=1)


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
