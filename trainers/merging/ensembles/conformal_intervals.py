"""Weights and conformal calibration for ensembles of quantile regressors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil, floor

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.merging.ensembles.predictions import FOLDS, MemberPredictions

ROUNDING = 1e-9


def calibrate_quantiles(weigh: Callable[[MemberPredictions], Tensor], predicted: MemberPredictions) -> Tensor:
    """Fit weights on half of the samples and an offset per quantile on the other half.

    The sample count must satisfy `require_calibration_samples`.

    Returns:
        The float64 [members + 1, levels] weights of `Quantiles`.
    Holds: for exchangeable samples, a target is below a quantile of level q < 1/2 with probability at most q, and at or
    below one of level q >= 1/2 with probability at least q. Intervals therefore have their nominal coverage, however
    poor the members are.
    Source: Romano et al. 2019, Conformalized quantile regression, theorem 2, applied to each level.
    """
    chosen, kept = weigh(predicted.drop_fold(0, 2)), predicted.drop_fold(1, 2)
    levels = predicted.quantiles
    weights = chosen[:-1] if chosen.dim() == 2 else chosen[:, None].expand(-1, len(levels))
    errors = kept.targets - torch.einsum("msl,ml->sl", kept.members, weights)
    constants = [_compute_offset(error, level) for error, level in zip(errors.T, levels, strict=True)]
    return torch.cat((weights, torch.stack(constants)[None]))


def require_calibration_samples(samples: int, levels: Sequence[float]) -> None:
    """Raise PredictionsInvalid if half of a cross-validation training fold is too small for these levels."""
    for level in levels:
        kept = ceil(max(level, 1 - level) / min(level, 1 - level) - ROUNDING)
        if samples < (minimum := ceil(kept * 2 * FOLDS / (FOLDS - 1))):
            problem = f"calibrating the quantile {level:g} needs at least {minimum} validation samples"
            raise PredictionsInvalid(f"{problem}, but there are {samples}; use a larger validation set")


def minimize_pinball_loss(predicted: MemberPredictions) -> Tensor:
    """Return the float64 [members] weights on the simplex that minimize the pinball loss.

    Exact: solves the dual linear program, with a variable per sample and level and a constraint per member.
    Cost: half a second for 2,500 samples, 3 levels and 8 members.
    """
    from scipy.optimize import linprog  # imported late: takes half a second

    count, samples, _ = predicted.members.shape
    levels = np.tile(predicted.quantiles, samples)
    constraints = np.column_stack((predicted.members.flatten(1).numpy(), -np.ones(count)))
    bounds = np.vstack((np.column_stack((levels - 1, levels)), (-np.inf, np.inf)))
    objective = np.append(-predicted.targets.flatten().numpy(), 1.0)
    found = linprog(objective, A_ub=constraints, b_ub=np.zeros(count), bounds=bounds)
    weights = torch.from_numpy(-found.ineqlin.marginals).clamp_min(0)
    return weights / weights.sum()


def _compute_offset(errors: Tensor, level: float) -> Tensor:
    """Return the conformal offset of a quantile from its residuals [n]."""
    position = (len(errors) + 1) * level
    rank = floor(position + ROUNDING) if level < 0.5 else ceil(position - ROUNDING)
    return errors.sort().values[rank - 1]
