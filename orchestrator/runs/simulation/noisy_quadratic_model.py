"""The noisy quadratic model that stands in for the task's loss."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import log
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ripieno.orchestrator.runs.simulation.recorded_step_metrics import Step, average_present

Vector = NDArray[np.float64]

MODES = 256
POWERS = np.linspace(0.25, 2.5, 10)
SCALES = 2.0 ** np.arange(-3, 4)
PRIOR = 0.02  # weight of the penalty (ln scale)² relative to the squared errors in ln loss
INITIAL_STEPS = 3  # steps averaged for the initial loss
MIN_LOSS = 1e-9


@dataclass(frozen=True, slots=True)
class Curve:
    """F(w) = ½ Σ h_i w_i², with gradient noise whose covariance is diagonal, ∝ h and of trace V.

    Attributes:
        curvature: h > 0, of shape [modes], decaying as i^-power.
        start: Initial w_i², equal for all modes.
        variance: V >= 0 for one worker's gradient.
        loss_spread: Relative standard deviation of one batch's loss.
        reach: See `Step`.
        error: RMS of ln(modeled / observed loss) over the `steps` steps that were fitted.
    """

    curvature: Vector
    power: float
    start: float
    variance: float
    loss_spread: float
    reach: float
    error: float
    steps: int

    def descent(self) -> Descent:
        return Descent(self.curvature, np.full(MODES, self.start), _distribute_noise(self.curvature) * self.variance)


class Statistics(NamedTuple):
    """Expected statistics of a step with k gradients; see `Step` and `quorum.loss_and_gradient_norms.Step`."""

    norm2: float
    change_norm2: float
    step_norm2: float
    step_dot_gradient: float


@dataclass(slots=True)
class Descent:
    """SGD state as the second moment of each mode. These expectations are exact for a quadratic.

    Source: Zhang et al. 2019, "Which algorithmic choices matter at which batch sizes? Insights from a noisy quadratic
        model", arXiv:1907.04164, section 3. Momentum enters as the effective learning rate η/(1 - m), as in Mandt et
        al. 2017.
    """

    curvature: Vector
    moments: Vector  # E[w_i²]
    noise: Vector  # variance of one gradient, by mode
    previous_k: int = 0
    change_norm2: float = 0.0
    step_norm2: float = 0.0
    step_dot_gradient: float = 0.0
    loss: float = field(init=False)
    gradient_norm2: float = field(init=False)  # ‖∇F‖²

    def __post_init__(self) -> None:
        self._update_statistics()

    def _update_statistics(self) -> None:
        weighted = self.curvature * self.moments
        self.loss, self.gradient_norm2 = float(weighted.sum()) / 2, float(self.curvature @ weighted)

    def step(self, learning_rate: float, k: int) -> Statistics:
        """Step along the mean of k >= 1 gradients, at the effective learning rate, and return the statistics."""
        h, noise = self.curvature, self.noise / k
        true, variance = self.gradient_norm2, float(noise.sum())
        norm2 = true + variance
        before = float(self.noise.sum()) / self.previous_k if self.previous_k else 0.0
        statistics = Statistics(norm2, self.change_norm2 + variance + before, self.step_norm2, self.step_dot_gradient)
        weighted = float(h**3 @ self.moments + h @ noise)  # E[ḡ·Hḡ]
        self.change_norm2 = learning_rate**2 * float(h**4 @ self.moments + h**2 @ noise)
        self.step_norm2, self.previous_k = learning_rate**2 * norm2, k
        self.step_dot_gradient = -learning_rate * true + learning_rate**2 * weighted
        self.moments = (1 - learning_rate * h) ** 2 * self.moments + learning_rate**2 * noise
        self._update_statistics()
        return statistics

    def best_rate(self, k: int) -> float:
        """Return the learning rate that most reduces the expected loss in one step with k gradients."""
        h = self.curvature
        return self.gradient_norm2 / float(h**3 @ self.moments + h @ self.noise / k)


def fit_curve(steps: Sequence[Step]) -> Curve:
    """Fit a curve to one or more observed steps, by least squares in ln loss.

    The first three losses fix the start. Their gradient norms fix the curvature for each candidate power (0.25 to 2.5),
    up to a penalized factor of 8. V is the mean over the second half of the steps, or 0 if all have k = 1.
    Cost: 0.1 s per thousand steps.
    """
    later = steps[len(steps) // 2 :]
    variance, spread = (
        average_present([step.variance for step in later]),
        average_present([step.loss_spread for step in later]),
    )
    reach = average_present([step.reach for step in later]) or 1.0
    gap = max(average_present([step.loss for step in steps[:INITIAL_STEPS]]), MIN_LOSS)
    norm2 = max(average_present([step.gradient_norm2 or step.norm2 for step in steps[:INITIAL_STEPS]]), MIN_LOSS * gap)
    powers, scales = (grid.ravel() for grid in np.meshgrid(POWERS, SCALES, indexing="ij"))
    shape = np.arange(1, MODES + 1)[None, :] ** -powers[:, None]  # [candidates, modes]
    sum1, sum2 = shape.sum(axis=1), (shape**2).sum(axis=1)
    curvature = shape * (scales * norm2 * sum1 / (2 * gap * sum2))[:, None]
    start = 2 * gap / curvature.sum(axis=1)
    errors = np.log(scales) ** 2 * PRIOR * len(steps)
    squares = np.zeros_like(errors)
    moments = np.repeat(start[:, None], MODES, axis=1)
    noise = _distribute_noise(curvature) * variance
    with np.errstate(all="ignore"):
        for step in steps:
            modeled = np.maximum((curvature * moments).sum(axis=1) / 2, MIN_LOSS)
            squares += (np.log(modeled) - log(max(step.loss, MIN_LOSS))) ** 2
            eta = step.learning_rate * reach
            moments = (1 - eta * curvature) ** 2 * moments + eta**2 * noise / step.k
    best = int(np.argmin(np.nan_to_num(errors + squares, nan=np.inf)))
    return Curve(
        curvature=curvature[best],
        power=float(powers[best]),
        start=float(start[best]),
        variance=variance,
        loss_spread=spread,
        reach=reach,
        error=float(np.sqrt(squares[best] / len(steps))),
        steps=len(steps),
    )


def _distribute_noise(curvature: Vector) -> Vector:
    """Return each mode's fraction of V, ∝ h."""
    shares: Vector = curvature / curvature.sum(axis=-1, keepdims=True)
    return shares
