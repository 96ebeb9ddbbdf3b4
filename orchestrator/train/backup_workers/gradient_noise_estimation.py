"""Estimates from gradient norms alone: variance V, squared norm N of the true gradient, and curvature L."""

from __future__ import annotations

from dataclasses import dataclass
from math import isfinite

from ripieno.orchestrator.train.backup_workers.loss_and_gradient_norms import Step


def estimate_variance(step: Step, previous_k: int | None) -> float | None:
    """Return an unbiased sample of V = E‖g_j - ∇F‖², in (loss/weight)², or None if the step gives none.

    For k >= 2 it is (Σ‖g_j‖² - k‖ḡ‖²)/(k - 1), clipped at 0 against cancellation. For k = 1 it is ‖ḡ_t -
    ḡ_{t-1}‖²/(1/k_t + 1/k_{t-1}), which is slightly high because the true gradient changes between steps.

    Args:
        previous_k: Number of gradients in the previous step; None if there was none.

    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696, the variance estimate; the k = 1 form is ours.
    """
    if step.k >= 2:
        sample = max(step.sum_norm2 - step.k * step.norm2, 0.0) / (step.k - 1)
    elif step.change_norm2 is not None and previous_k is not None:
        sample = max(step.change_norm2, 0.0) / (1 / step.k + 1 / previous_k)
    else:
        return None
    return sample if isfinite(sample) else None


def estimate_gradient_norm2(step: Step, variance: float) -> float:
    """Return ‖ḡ‖² - V/k, an unbiased sample of N = ‖∇F‖². It may be negative: clip only after averaging."""
    return step.norm2 - variance / step.k


@dataclass(frozen=True, slots=True)
class StepEstimates:
    """A step with its estimates of N >= 0 (`estimate_gradient_norm2`) and V >= 0 (`variance`), in (loss/weight)²."""

    step: Step
    gradient_norm2: float
    variance: float


def estimate_curvature_from_losses(before: StepEstimates, step: Step) -> float | None:
    """Return a sample of L >= 0 from one step's loss decrease, or None if the gradient was zero.

    L = 2(η N - (F_{t-1} - F_t)) / (η²(N + V/k)), with all but F_t taken at t - 1. With small batches the noise of the
    losses dominates: true values of 0.02-0.05 are estimated as 0 to 0.45 (softmax on digits).

    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696, the smoothness estimate.
    """
    eta = before.step.learning_rate
    step_norm2 = eta * eta * (before.gradient_norm2 + before.variance / before.step.k)
    if step_norm2 <= 0:
        return None
    sample = 2 * (eta * before.gradient_norm2 - (before.step.loss - step.loss)) / step_norm2
    return max(sample, 0.0) if isfinite(sample) else None


def estimate_curvature_from_step(before: StepEstimates, step: Step) -> tuple[float, float] | None:
    """Return the numerator and denominator of a sample of L. Sum each over many steps before dividing.

    L = (ḡ_t - ∇F_{t-1})·Δ / ‖Δ‖², the change of the gradient along the step, with -∇F_{t-1}·Δ = η N. It is unbiased for
    plain SGD, since batch t is independent of Δ. With momentum, Δ is not -η ḡ and L is underestimated.
    """
    if step.dot is None or step.step_norm2 is None or step.step_norm2 <= 0:
        return None
    unclipped = estimate_gradient_norm2(before.step, before.variance)
    numerator = step.dot + before.step.learning_rate * unclipped
    return (numerator, step.step_norm2) if isfinite(numerator) else None
