"""Stacking: one weight per member and output, and one bias per output."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.merging.ensembles.conformal_intervals import minimize_pinball_loss
from ripieno.trainers.merging.ensembles.predictions import MIN_PROBABILITY, MemberPredictions

PRIOR_STRENGTH = 10.0
"""Strength of the prior toward uniform weights, in samples. About ten informative ones move a weight by 0.5."""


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
    held_to = torch.full((count + 1, classes), 1 / count, dtype=torch.float64)
    held_to[-1] = 0

    def loss_and_slopes(flat: np.ndarray) -> tuple[float, np.ndarray]:
        weights = torch.from_numpy(flat).view(count + 1, classes)
        log_probabilities = torch.einsum("msc,mc->sc", parts, weights).log_softmax(dim=1)
        moved = weights - held_to
        loss = PRIOR_STRENGTH * moved.square().sum() - (log_probabilities * predicted.targets).sum()
        slopes = 2 * PRIOR_STRENGTH * moved + torch.einsum(
            "msc,sc->mc", parts, log_probabilities.exp() - predicted.targets
        )
        return float(loss) / samples, (slopes / samples).flatten().numpy()

    lower_bounds = np.zeros((count + 1, classes))
    lower_bounds[-1] = -np.inf
    found = minimize(
        loss_and_slopes,
        held_to.flatten().numpy(),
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
            members=predicted.members[..., [place]],
            targets=predicted.targets[:, [place]],
            quantiles=(level,),
        )
        for place, level in enumerate(predicted.quantiles)
    ]
    return torch.stack([torch.cat((minimize_pinball_loss(level), torch.zeros(1))) for level in levels], dim=1)
