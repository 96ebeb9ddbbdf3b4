"""FedLAW's choice of a round's model: FedAvg's, the learned mixture, or a fine-tuned one.

The guard uses only the task's loss, and keeps no state. The proxy set is dealt into two fixed, stratified halves. The
server makes three candidates on the first: the learned mixture, a few SGD steps from the best model so far, and a
fine-tuned FedAvg. Each replaces the best model so far if the second half confirms it. Confirmed steps are taken again
on all samples, because steps on one half in every round overfit it.

γ is at most 1. It compounds over the rounds, which a check of one round cannot see: scaling up a timid model lowers its
loss each time, and leaves weights so large that it becomes overconfident.
"""

from __future__ import annotations

from math import isclose, log
from typing import TYPE_CHECKING, NamedTuple

from ripieno.trainers.aggregation.aggregation_rule_interface import AggregationResult, Cohort
from ripieno.trainers.aggregation.fedavg import average_cohort
from ripieno.trainers.aggregation.fedlaw_weight_optimization import Mixture, learn_mixture
from ripieno.trainers.aggregation.server_fine_tuning import FineTuning, ServerSteps
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.federated_server_data import FOLDS, Proxy, is_weighted
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

if TYPE_CHECKING:
    from ripieno.trainers.aggregation.fedlaw import FedLaw

STANDARD_ERRORS = 3.0
"""The held-out gain that confirms a model. It is large because the same samples decide in every round."""

STEPS_STANDARD_ERRORS = 1.0
"""The same for the steps, which stop by themselves: once both halves are fitted, steps on one harm the other."""


class Candidate(NamedTuple):
    """A model and its origin. `is_learned` is false for FedAvg's mixture, and `is_unscaled` if γ was reset to 1."""

    weights: Tensors
    mixture: Mixture
    is_learned: bool = False
    is_unscaled: bool = False
    is_tuned: bool = False


def select_model(rule: FedLaw, cohort: Cohort, proxy: Proxy) -> AggregationResult:
    """Return the round's model, with the metrics that `FedLaw` lists."""
    samples = [update.weight for update in cohort.updates]
    fedavg = Candidate(average_cohort(cohort), Mixture(1.0, [count / sum(samples) for count in samples]))
    if not rule.epochs:
        return AggregationResult(fedavg.weights, {}, fedavg.mixture.metrics(cohort))
    is_too_small = rule.guard and len(proxy.drawn.indices) < 2 * FOLDS
    if not rule.guard:
        kept = _select_unchecked(rule, cohort, proxy, fedavg)
    elif is_too_small or (is_weighted(proxy) and proxy.drawn.missing):
        kept = fedavg
    else:
        kept = _select_confirmed(rule, cohort, proxy, fedavg)
    loss_before = proxy.compute_loss(fedavg.weights)
    metrics = {
        **kept.mixture.metrics(cohort),
        "proxy_loss_before": loss_before,
        "proxy_loss_after": loss_before if kept is fedavg else proxy.compute_loss(kept.weights),
        "fedlaw_kept": float(kept.is_learned),
        "fine_tuned": float(kept.is_tuned),
        "guarded": float(kept.is_unscaled or not kept.is_learned),
        "clamped": float(abs(log(kept.mixture.scale)) > rule.limit - 1e-9),
        **({"proxy_too_small": 1.0} if is_too_small else {}),
    }
    return AggregationResult(kept.weights, {}, metrics)


def _select_unchecked(rule: FedLaw, cohort: Cohort, proxy: Proxy, fedavg: Candidate) -> Candidate:
    """Learn on all samples, as the paper does. FedAvg's model stays only if learning failed."""
    kept = _mix(cohort, learn_mixture(rule, cohort, proxy, fedavg.weights, rule.learn))
    if not proxy.compute_loss(kept.weights) < proxy.compute_loss(fedavg.weights):
        kept = fedavg
    if not rule.fine_tune:
        return kept
    tuned = FineTuning().fine_tune(kept.weights, proxy)
    return kept._replace(weights=tuned, is_tuned=True) if tuned[PARAMETERS].isfinite().all() else kept


def _select_confirmed(rule: FedLaw, cohort: Cohort, proxy: Proxy, fedavg: Candidate) -> Candidate:
    learning, held_out = proxy.halve()
    mixed = _select_mixture(rule, cohort, learning, held_out, fedavg)
    kept = mixed
    steps = ServerSteps(batch_size=rule.batch_size)
    if held_out.is_better(steps.fine_tune(mixed.weights, learning), mixed.weights, STEPS_STANDARD_ERRORS):
        stepped = steps.fine_tune(mixed.weights, proxy)
        if stepped[PARAMETERS].isfinite().all():
            kept = mixed._replace(weights=stepped, is_tuned=True)
    start = mixed if rule.fine_tune else fedavg
    tuned = FineTuning(batch_size=learning.fit_batch_size(rule.batch_size)).fine_tune(start.weights, learning)
    if held_out.is_better(tuned, kept.weights, STANDARD_ERRORS):
        return start._replace(weights=tuned, is_tuned=True)
    return kept


def _select_mixture(rule: FedLaw, cohort: Cohort, learning: Proxy, held_out: Proxy, fedavg: Candidate) -> Candidate:
    mixture = learn_mixture(rule, cohort, learning, fedavg.weights, rule.learn)
    learned = _mix(cohort, Mixture(min(mixture.scale, 1.0), mixture.shares))
    is_new = not _are_close(learned.mixture, fedavg.mixture)  # rounding errors can pass a test
    if is_new and held_out.is_better(learned.weights, fedavg.weights, STANDARD_ERRORS):
        return learned._replace(is_unscaled=mixture.scale > 1)
    return fedavg


def _mix(cohort: Cohort, mixture: Mixture) -> Candidate:
    return Candidate(mixture.combine([update.weights for update in cohort.updates]), mixture, is_learned=True)


def _are_close(first: Mixture, second: Mixture) -> bool:
    return isclose(first.scale, second.scale) and all(map(isclose, first.shares, second.shares))
