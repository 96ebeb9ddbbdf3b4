"""FedLAW for runs of earlier releases, whose guards read the metric `accuracy`, and for a plug-in's own `ProxyData`.

If the proxy loss is no better than FedAvg's, FedAvg is used. If proxy accuracy falls below the previous global model's,
significantly or while γ < GAMMA_THRESHOLD, only λ is learned and the result is fine-tuned on the proxy set. If fewer
than MIN_ERRORS proxy samples are misclassified, γ is at most 1. Unless the proxy set is class-balanced, all this uses
one half of it, and the result replaces FedAvg only if its loss on the other half is significantly lower.
"""

from __future__ import annotations

from math import log
from typing import TYPE_CHECKING

from msgspec import structs

from ripieno._shared import behaviors
from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort, ProxyData
from ripieno.trainers.aggregation.fedavg import average_cohort
from ripieno.trainers.aggregation.fedlaw_weight_optimization import Mixture, learn_mixture
from ripieno.trainers.aggregation.server_fine_tuning import FineTuning
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.federated_server_data import Proxy, ProxyScore, is_weighted
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

if TYPE_CHECKING:
    from ripieno.trainers.aggregation.fedlaw import FedLaw

GAMMA_THRESHOLD = 0.9
MIN_ERRORS = 10
STANDARD_ERRORS = 2.0


def combine_with_earlier_guards(rule: FedLaw, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
    """Aggregate as FedLAW does without `behaviors.checks_fedlaw_by_loss`."""
    if not (rule.epochs and rule.guard and is_weighted(proxy)):
        return _learn(rule, cohort, proxy)
    kept = fedavg = _learn(structs.replace(rule, epochs=0), cohort, proxy)
    if not proxy.drawn.missing and len(halves := proxy.halve()) == 2:
        learning, held_out = halves
        learned = _learn(rule, cohort, learning)
        # Scaling up a model that knows only the class shares lowers the loss now, but slows later rounds.
        if rule.learn == "both" and learned.metrics["gamma"] > 1 and not _beats_majority(proxy, learned.weights):
            learned = _learn(structs.replace(rule, learn="lambda"), cohort, learning)
            learned = learned._replace(metrics={**learned.metrics, "guarded": 1.0})
        if held_out.is_better(learned.weights, fedavg.weights, STANDARD_ERRORS):
            kept = learned
    before = proxy.judge(fedavg.weights).loss
    after = before if kept is fedavg else proxy.judge(kept.weights).loss
    losses = {"proxy_loss_before": before, "proxy_loss_after": after}
    return kept._replace(metrics={"guarded": 1.0, "clamped": 0.0, **kept.metrics, **losses})


def _learn(rule: FedLaw, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
    mean = average_cohort(cohort)
    samples = [update.weight for update in cohort.updates]
    start = Mixture(1.0, [count / sum(samples) for count in samples])
    if not rule.epochs:
        return AggregationResult(mean, {}, start.metrics(cohort))
    models = [update.weights for update in cohort.updates]
    loss_before = proxy.judge(mean).loss
    kept = learned = learn_mixture(rule, cohort, proxy, mean, rule.learn)
    weights = kept.combine(models)
    score = proxy.judge(weights)
    fell = rule.guard and kept.scale != 1.0 and _has_accuracy_dropped(score, proxy.judge(cohort.weights), kept.scale)
    if fell:
        kept = start if rule.learn == "gamma" else learn_mixture(rule, cohort, proxy, mean, "lambda")
        weights = kept.combine(models)
        score = proxy.judge(weights)
    elif rule.guard and kept.scale > 1 and _has_too_few_errors(score, proxy):
        kept = Mixture(1.0, kept.shares)
        weights = kept.combine(models)
        score = proxy.judge(weights)
    if not score.loss < loss_before:
        kept, weights = start, mean
        score = proxy.judge(weights)
    if (fell or rule.fine_tune) and bool(
        (tuned := FineTuning().fine_tune(weights, proxy))[PARAMETERS].isfinite().all()
    ):
        weights, score = tuned, proxy.judge(tuned)
    metrics = {
        **kept.metrics(cohort),
        "proxy_loss_before": loss_before,
        "proxy_loss_after": score.loss,
        "guarded": float(kept is not learned),
        "clamped": float(abs(log(kept.scale)) > rule.limit - 1e-9),
    }
    return AggregationResult(weights, {}, metrics)


def _beats_majority(proxy: Proxy, weights: Tensors) -> bool:
    """Return whether the accuracy is known to be significantly above that of predicting the largest class."""
    score = proxy.judge(weights)
    return score.accuracy <= 1 and score._replace(accuracy=proxy.drawn.majority).is_below(score)


def _has_accuracy_dropped(now: ProxyScore, before: ProxyScore, scale: float) -> bool:
    """Return whether accuracy dropped significantly, or dropped at all while the model was shrunk."""
    return now.is_below(before) or (scale < GAMMA_THRESHOLD and now.accuracy < before.accuracy)


def _has_too_few_errors(score: ProxyScore, proxy: ProxyData) -> bool:
    """Return whether the proxy set is fitted too well to calibrate γ."""
    if isinstance(proxy, Proxy) and not behaviors.detects_fitted_proxy(proxy.behavior):
        return False
    accuracy = score.accuracy / 100 if score.accuracy > 1 else score.accuracy  # a custom one may be a percentage
    return round((1 - accuracy) * score.samples, 3) < MIN_ERRORS
