"""Modules that combine the predictions of several models."""

from __future__ import annotations

from collections.abc import Sequence
from math import log
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.merging.ensembles.predictions import MIN_PROBABILITY
from ripieno.trainers.tasks.model_outputs import get_logits


class Ensemble(nn.Module):
    """A weighted ensemble that returns the log-probabilities log Σᵢ wᵢ·softmax(memberᵢ(x)).

    The buffer `weights` has shape [members], is non-negative, sums to 1 and starts uniform.

    Args:
        members: Classifiers with outputs [B, classes, …].
        is_regression: The members are regression models; return Σᵢ wᵢ·memberᵢ(x).
    """

    weights: Tensor

    def __init__(self, members: Sequence[nn.Module], *, is_regression: bool = False) -> None:
        super().__init__()
        self.is_regression = is_regression
        self.members = nn.ModuleList(members)
        self.register_buffer("weights", torch.full((len(members),), 1 / len(members)))

    def forward(self, inputs: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Call every member with these arguments and combine the outputs."""
        parts = [get_logits(member(inputs, *args, **kwargs)) for member in self.members]
        if self.is_regression:
            return torch.stack(parts, dim=-1) @ self.weights
        parts = [part.log_softmax(dim=1) for part in parts]
        stacked = torch.stack(parts, dim=-1) + self.weights.log()
        return stacked.logsumexp(dim=-1)


class Stacked(nn.Module):
    """A stacked ensemble with per-class weights: log softmax(Σᵢ wᵢ·log softmax(memberᵢ(x)) + b).

    The buffer `weights` has shape [members + 1, outputs], with b in the last row. It starts uniform, with b = 0.

    Args:
        members: Models with outputs [B, classes], or [B, …] with `outputs` elements per sample.
        is_regression: The members are regression models; return Σᵢ wᵢ·memberᵢ(x) + b.
    """

    weights: Tensor

    def __init__(self, members: Sequence[nn.Module], outputs: int, *, is_regression: bool = False) -> None:
        super().__init__()
        self.is_regression = is_regression
        self.members = nn.ModuleList(members)
        weights = torch.full((len(members) + 1, outputs), 1 / len(members))
        weights[-1] = 0
        self.register_buffer("weights", weights)

    def forward(self, inputs: Any, *args: Any, **kwargs: Any) -> Tensor:
        """Call every member with these arguments and combine the outputs."""
        parts = [get_logits(member(inputs, *args, **kwargs)) for member in self.members]
        shape = parts[0].shape
        if not self.is_regression:
            parts = [part.log_softmax(dim=1).clamp_min(log(MIN_PROBABILITY)) for part in parts]
        *weights, constant = self.weights
        outputs = [weight * part.reshape(part.shape[0], -1) for weight, part in zip(weights, parts, strict=True)]
        total = torch.stack([*outputs, constant.expand_as(outputs[0])]).sum(dim=0)
        return total.reshape(shape) if self.is_regression else total.log_softmax(dim=1)


class Quantiles(Stacked):
    """A `Stacked` ensemble of quantile regressors, with outputs [B, levels] in ascending order.

    Crossing quantiles are fixed by moving those below the median down and the others up, so intervals never shrink.
    """

    def __init__(self, members: Sequence[nn.Module], levels: Sequence[float]) -> None:
        super().__init__(members, len(levels), is_regression=True)
        self.below = sum(level < 0.5 for level in levels)

    def forward(self, inputs: Any, *args: Any, **kwargs: Any) -> Tensor:
        quantiles = super().forward(inputs, *args, **kwargs)
        downwards = quantiles.flip(1).cummin(dim=1).values.flip(1)
        return torch.cat((downwards[:, : self.below], quantiles.cummax(dim=1).values[:, self.below :]), dim=1)
