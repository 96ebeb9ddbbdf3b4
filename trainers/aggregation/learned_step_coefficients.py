"""The coefficients λ, β and τ of a learned server step, and the objective that they minimize."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.aggregation.aggregation_rule_interface import Cohort
from ripieno.trainers.aggregation.fedlaw_weight_optimization import ProxyObjective
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

START_TAU, MAX_TAU = 0.5, 1.5
SHARPNESS = 2.0
"""The factor on x in the softmax, so that a few Adam steps can nearly exclude a client."""

PULL, TAU_PRICE = 5.0, 2.0
"""The weights of the penalties PULL·(|x|² + (β - prior β)²) + TAU_PRICE·τ."""

MIN_LOSS = 1e-12


@dataclass(frozen=True, slots=True)
class StepCombination:
    """The model w + Σᵢ λᵢ·(wᵢ - w) + β·m + τ·t, as a function of the scalars x₁ … xₖ, β, τ.

    λᵢ is proportional to client i's weight times exp(2·xᵢ). `backpropagate` adds the gradient of the penalties.

    Attributes:
        momentum: m, the previous step without the server's training. None fixes β at 0.
        prior_beta: The β from which learning starts, and toward which it is drawn.
        max_beta: The upper bound of β.
        training: t, the change from the server's training. None fixes τ at 0.
    """

    cohort: Cohort
    momentum: Tensor | None = None
    prior_beta: float = 0.0
    max_beta: float = 0.0
    training: Tensor | None = None

    def start(self) -> Tensor:
        scalars = self.make_fedavg()
        scalars[-2] = self._start_beta
        scalars[-1] = 0.0 if self.training is None else START_TAU
        return scalars

    def make_fedavg(self) -> Tensor:
        """Return the scalars that give FedAvg's model."""
        return torch.zeros(len(self.cohort.updates) + 2, dtype=torch.float64)

    def compute_shares(self, scalars: Tensor) -> Tensor:
        """Return λ as float64 [K], positive with sum 1."""
        weights = torch.tensor([update.weight for update in self.cohort.updates], dtype=torch.float64)
        return (weights.log() + SHARPNESS * scalars[:-2]).softmax(dim=0)

    def compute_momentum(self, scalars: Tensor) -> Tensor:
        """Return the next m = Σᵢ λᵢ·(wᵢ - w) + β·m, in at least float32."""
        step = widen(torch.zeros_like(self._base))
        for share, update in zip(self.compute_shares(scalars).tolist(), self._iter_updates(), strict=True):
            step.add_(update, alpha=share)
        beta = float(scalars[-2])
        return step.add_(self.momentum, alpha=beta) if self.momentum is not None and beta else step

    def combine(self, scalars: Tensor) -> Tensor:
        step = self.compute_momentum(scalars)
        if self.training is not None:
            step.add_(self.training, alpha=float(scalars[-1]))
        return step.add_(self._base).to(self._base.dtype)

    def backpropagate(self, scalars: Tensor, gradient: Tensor) -> Tensor:
        shares = self.compute_shares(scalars)
        projections = torch.stack([gradient.dot(update) for update in self._iter_updates()]).cpu().double()
        result = torch.zeros_like(scalars)
        result[:-2] = SHARPNESS * shares * (projections - shares.dot(projections)) + 2 * PULL * scalars[:-2]
        if self.momentum is not None:
            result[-2] = gradient.dot(self.momentum).cpu() + 2 * PULL * (scalars[-2] - self.prior_beta)
        if self.training is not None:
            result[-1] = gradient.dot(self.training).cpu() + TAU_PRICE
        return result

    def project(self, scalars: Tensor) -> Tensor:
        limited = scalars.clone()
        limited[-2].clamp_(0, self.max_beta)
        limited[-1].clamp_(0, MAX_TAU)
        return limited

    def compute_penalty(self, scalars: Tensor) -> float:
        distance2 = scalars[:-2].square().sum() + (scalars[-2] - self._start_beta).square()
        return float(PULL * distance2 + TAU_PRICE * scalars[-1])

    @property
    def _start_beta(self) -> float:
        return 0.0 if self.momentum is None else self.prior_beta

    @property
    def _base(self) -> Tensor:
        return self.cohort.weights[PARAMETERS]

    def _iter_updates(self) -> Iterator[Tensor]:
        """Yield each wᵢ - w in the same buffer, so that memory does not grow with the clients."""
        base = widen(self._base)
        buffer = torch.empty_like(base)
        for update in self.cohort.updates:
            # An update for which a GPU has no room waits on the host.
            yield torch.sub(update.weights[PARAMETERS].to(base.device), base, out=buffer)


@dataclass(frozen=True, slots=True)
class RelativeLoss:
    """The objective samples·log(loss), which does not depend on the loss's scale.

    Its weight against the penalties grows with the `samples`. Below the loss `floor`, it is linear. A negative loss
    is scaled by its magnitude.
    """

    plain: ProxyObjective
    samples: int
    floor: float

    def loss_and_gradient(self, weights: Tensor, batch: Any) -> tuple[float, Tensor]:
        loss, gradient = self.plain.loss_and_gradient(weights, batch)
        return loss, widen(gradient) * self._compute_slope(loss)

    def score(self, weights: Tensor) -> float:
        return self.plain.score(weights)

    def compute_gain(self, before: float, after: float) -> float:
        """Return the objective's decrease between two losses, to first order. It is NaN unless both are finite."""
        return (before - after) * self._compute_slope(max(abs(before), abs(after)))

    def _compute_slope(self, loss: float) -> float:
        return self.samples / max(abs(loss), self.floor, MIN_LOSS)


def widen(tensor: Tensor) -> Tensor:
    """Return a tensor in at least float32, without a copy if it already is."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))
