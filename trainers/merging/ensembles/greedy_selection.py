"""Greedy ensemble selection: repeatedly add the member that helps most, with replacement."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import TypeAlias
from zlib import crc32

import torch
from torch import Tensor

from ripieno.trainers.merging.ensembles.predictions import MIN_PROBABILITY, MemberPredictions

ROUNDS = 50
"""Number of members added per selection."""

BAGS = 20
"""Number of selections to average, each from just over half of the members."""


Loss: TypeAlias = Callable[[Tensor], Tensor]
"""Maps n candidate mean predictions [n, …] to finite losses [n]."""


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
        drawn = sorted(range(len(marks)), key=lambda member: (Random(f"{marks[member]} {bag}").random(), member))
        members = sorted(drawn[: len(marks) // 2 + 1])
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
        taken = losses.index(min(losses))
        counts[taken] += 1
        total += parts[taken]
        if losses[taken] < best_loss:
            best, best_loss = counts / size, losses[taken]
    return best


def _cross_entropy(probabilities: Tensor) -> Tensor:
    return -probabilities.clamp_min(MIN_PROBABILITY).log().mean(dim=1)


def _compute_squared_error(errors: Tensor) -> Tensor:
    return errors.square().flatten(1).mean(dim=1)


def _pinball(levels: Tensor, errors: Tensor) -> Tensor:
    return torch.maximum(levels * errors, (levels - 1) * errors).flatten(1).mean(dim=1)
