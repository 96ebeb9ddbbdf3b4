"""FedLAW's choice of a round's model: FedAvg's, the learned mixture, or a fine-tuned one.

The guard uses only the task's loss, and keeps no state. The proxy set is dealt into two fixed, stratified halves. The
server learns on the first. Starting from FedAvg's model, it keeps each of these if the second half confirms it:

1. The learned shares λ.
2. A few SGD steps. They are then taken again on all samples, because steps on one half in every round overfit it.
3. The learned γ, if it is below 1.
4. In place of all three, a fine-tuned FedAvg.

γ compounds over the rounds, which a check of one round cannot see. Scaling up would leave weights so large that the
model becomes overconfident. Shrinking comes after the steps, so that it is not kept for a skew that they repair.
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

STEPS_STANDARD_ERRORS = 2.0
"""The same for the steps, which change the model less."""


class Candidate(NamedTuple):
    """A model and its origin. `is_learned` is false for FedAvg's mixture, and `is_unscaled` if γ was reset to 1."""

    weights: Tensors
    mixture: Mixture
    is_learned: bool = False
    is_unscaled: bool = False
    is_tuned: bool = False


def select_model(rule: FedLaw, cohort: Cohort, proxy: Proxy) -> AggregationResult:
    """Return the round's model, with the metrics that `FedLawChecked` lists."""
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
    """Learn on all samples. FedAvg's model stays only if learning failed."""
    kept = _mix(cohort, learn_mixture(rule, cohort, proxy, fedavg.weights, rule.learn))
    if not proxy.compute_loss(kept.weights) < proxy.compute_loss(fedavg.weights):
        kept = fedavg
    if not rule.fine_tune:
        return kept
    tuned = FineTuning().fine_tune(kept.weights, proxy)
    return kept._replace(weights=tuned, is_tuned=True) if tuned[PARAMETERS].isfinite().all() else kept


def _select_confirmed(rule: FedLaw, cohort: Cohort, proxy: Proxy, fedavg: Candidate) -> Candidate:
    learning, held_out = proxy.halve()

    def confirm(candidate: Candidate, best: Candidate) -> Candidate:
        is_new = not _are_close(candidate.mixture, best.mixture)  # rounding errors can pass a test
        return candidate if is_new and held_out.is_better(candidate.weights, best.weights, STANDARD_ERRORS) else best

    learned = learn_mixture(rule, cohort, learning, fedavg.weights, rule.learn)
    unscaled = _mix(cohort, Mixture(1.0, learned.shares))._replace(is_unscaled=learned.scale != 1)
    mixed = confirm(unscaled, fedavg)
    kept = _take_confirmed_steps(ServerSteps(batch_size=rule.batch_size), mixed, proxy)
    if learned.scale < 1:
        kept = confirm(_scale(kept, learned.scale), kept)
    start = mixed if rule.fine_tune else fedavg
    tuned = FineTuning(batch_size=learning.fit_batch_size(rule.batch_size)).fine_tune(start.weights, learning)
    if held_out.is_better(tuned, kept.weights, STANDARD_ERRORS):
        return start._replace(weights=tuned, is_tuned=True)
    return kept


def _take_confirmed_steps(steps: ServerSteps, start: Candidate, proxy: Proxy) -> Candidate:
    learning, held_out = proxy.halve()
    if not held_out.is_better(steps.fine_tune(start.weights, learning), start.weights, STEPS_STANDARD_ERRORS):
        return start
    stepped = steps.fine_tune(start.weights, proxy)
    return start._replace(weights=stepped, is_tuned=True) if stepped[PARAMETERS].isfinite().all() else start


def _scale(model: Candidate, scale: float) -> Candidate:
    weights = {**model.weights, PARAMETERS: model.weights[PARAMETERS] * scale}
    return Candidate(weights, Mixture(scale, model.mixture.shares), is_learned=True, is_tuned=model.is_tuned)


def _mix(cohort: Cohort, mixture: Mixture) -> Candidate:
    return Candidate(mixture.combine([update.weights for update in cohort.updates]), mixture, is_learned=True)


def _are_close(first: Mixture, second: Mixture) -> bool:
    return isclose(first.scale, second.scale) and all(map(isclose, first.shares, second.shares))
