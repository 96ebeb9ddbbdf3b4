"""Step statistics for the quorum."""

from __future__ import annotations

from collections.abc import Mapping

from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import MIN_STEP_LENGTH, weighted_mean
from ripieno.orchestrator.train.strategy.sync_training_settings import SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import State

SQUARES = ("norm2", "change_norm2")
"""Squared gradient norms, in (loss/weight)²."""


def are_statistics_due(state: State, settings: SyncTrainingSettings) -> bool:
    """Return True if the current step computes the effective learning rate and compares itself with the previous step.

    That costs a copy of the mean gradient and several passes over the parameters; the gradient norms are free. Unless
    the quorum needs it in every step, it is done only in steps that count a single gradient of several, whose variance
    can only come from the comparison, and only if the quorum reads that.
    """
    if state.exchange.alone:  # the quorum has no choice to make
        return False
    single = settings.needs_variance and len(state.gradients) == 1 < settings.workers
    return settings.gradient_statistics and (single or settings.statistics_every == 1)


def is_rate_due(state: State, settings: SyncTrainingSettings) -> bool:
    """Return True if the current step computes only the effective learning rate.

    The intervals double up to `statistics_every`, because an adaptive optimizer changes quickly in its first steps.
    """
    if not settings.gradient_statistics or settings.statistics_every == 1 or settings.workers == 1:
        return False
    steps = state.step + 1
    return steps.bit_count() == 1 if steps < settings.statistics_every else steps % settings.statistics_every == 0


def compute_signals(state: State, settings: SyncTrainingSettings, metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the quorum's signals for the current step, given the metrics of its aggregation.

    `learning_rate` includes momentum; see `trainers.optimizing.functional_optimizer.Stepper.effective_learning_rate`.
    `learning_rate_exponent` is p in η(k) = η·(k/n)^p. A pseudo-gradient of local steps is divided by their effective
    step length to give a mean gradient. If that length is negligible or unknown (not SGD), the gradient statistics are
    omitted.
    """
    gradients = state.gradients
    signals = {
        "loss": weighted_mean((gradient.loss, gradient.weight) for gradient in gradients),
        "k": float(len(gradients)),
        "learning_rate_exponent": state.exponent,
    }
    if not settings.gradient_statistics:
        return signals
    reach = 1.0 if settings.local is None else sum(gradient.reach for gradient in gradients) / len(gradients)
    if reach < MIN_STEP_LENGTH:
        return signals
    rate = metrics.get("effective_learning_rate", state.lr_ratio * metrics["learning_rate"])
    signals |= {"sum_norm2": sum(gradient.norm2 for gradient in gradients) / reach**2, "learning_rate": rate * reach}
    signals |= {name: metrics[name] / reach**2 for name in SQUARES if name in metrics}
    if "step_norm2" in metrics:
        signals |= {"step_norm2": metrics["step_norm2"], "step_dot_gradient": metrics["step_dot_gradient"] / reach}
    return signals
