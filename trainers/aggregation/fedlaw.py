"""FedLAW: client weights λ and a global shrinking factor γ, learned each round on the server's proxy data."""

from __future__ import annotations

from math import log
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, TypeAlias

from msgspec import Meta, structs

from ripieno import behaviors
from ripieno.trainers.aggregation.aggregation_rule_interface import (
    AggregationResult,
    Cohort,
    ProxyBatch,
    ProxyData,
    ProxyEpochs,
    Rule,
)
from ripieno.trainers.aggregation.fedavg import average_cohort
from ripieno.trainers.aggregation.server_fine_tuning import FineTuning

if TYPE_CHECKING:
    from ripieno.trainers.training.federated_server_data import ProxyScore

Learn: TypeAlias = Literal["both", "lambda", "gamma"]
"""The scalars to learn. The others keep their FedAvg values."""

GAMMA_THRESHOLD = 0.9
"""Threshold on γ. It stays above this value when a good mixture exists, and below otherwise."""

MIN_ERRORS = 10
"""The misclassified proxy samples needed for γ > 1. Only their loss rises with γ, so without them γ has no optimum."""


class FedLaw(Rule, frozen=True):
    """Client weights and a global shrinking factor, learned on the proxy set.

    w ← γ·Σᵢ λᵢ·wᵢ, optimized by Adam on the proxy set from λᵢ = nᵢ / Σⱼ nⱼ and γ = 1. No state is kept between rounds.

    Three guards apply. If the proxy loss is no better than FedAvg's, FedAvg is used. If proxy accuracy falls below the
    previous global model's, significantly or while γ < GAMMA_THRESHOLD, only λ is learned and the result is fine-tuned
    on the proxy set. With few non-IID clients no mixture is good, and γ would otherwise shrink the model until training
    stalls. If fewer than MIN_ERRORS proxy samples are misclassified, γ is at most 1, because scaling up would make the
    model more overconfident in every round.

    Unless the proxy set is class-balanced, all this uses one half of it, and the result replaces FedAvg only if its
    loss on the other half is significantly lower. If the proxy set lacks a class, FedAvg is used.

    Exact: zero epochs give FedAvg bit for bit. Floating-point buffers are averaged with λ and never scaled by γ.
    Metrics: gamma, lambda.CLIENT, proxy_loss_before (FedAvg's), proxy_loss_after (the result's), guarded (1 if a guard
    applied), clamped (1 if γ is at its limit).
    Cost: 0.3 s on one core for 20 epochs over 200 samples, with 20 clients and an MLP of 0.2 M parameters.
    Source: Li, Lin, Shang, Wu 2023, arXiv:2302.10911, appendix and code, learning γ and λ jointly. We add the limit,
        the guards, the closed-form gradient and the handling of buffers.
    """

    follows_weights: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    learn: Annotated[
        Learn,
        Meta(
            description="what FedLAW learns. `lambda` is each client's weight in the average, `gamma` is a factor that "
            "scales the averaged model, and `both` learns both"
        ),
    ] = "both"
    lr: Annotated[
        float,
        Meta(
            gt=0, le=1e6, description="learning rate of the Adam optimizer on the server. The FedLAW paper uses 0.005"
        ),
    ] = 0.01
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128
    limit: Annotated[
        float,
        Meta(
            ge=0,
            le=100,
            description="FedLAW scales the averaged model by a learned factor between exp(-limit) and exp(limit)",
        ),
    ] = 0.7
    guard: Annotated[
        bool,
        Meta(
            description="if true, the server fine-tunes the averaged model instead of scaling it whenever accuracy "
            "drops on the server's own samples (federate.proxy), and does not scale up a model that misclassifies "
            "fewer than ten of them. Unless their classes are balanced, it also keeps "
            "FedAvg's model if held-out samples do not confirm a gain. The paper has no such checks"
        ),
    ] = True
    fine_tune: Annotated[
        bool,
        Meta(
            description="if true, the server also fine-tunes the averaged model on its own samples (federate.proxy) in "
            "every round. Use it with `learn: lambda` (no scaling)"
        ),
    ] = False

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.training.federated_server_data import is_weighted

        if not (self.epochs and self.guard and is_weighted(proxy)):
            return self._learn(cohort, proxy)
        kept = fedavg = structs.replace(self, epochs=0)._learn(cohort, proxy)
        if not proxy.drawn.missing and len(halves := proxy.halve()) == 2:
            learning, held_out = halves
            learned = self._learn(cohort, learning)
            # Scaling up a model that knows only the class shares lowers the loss now, but slows later rounds.
            if self.learn == "both" and learned.metrics["gamma"] > 1 and not proxy.beats_majority(learned.weights):
                learned = structs.replace(self, learn="lambda")._learn(cohort, learning)
                learned = learned._replace(metrics={**learned.metrics, "guarded": 1.0})
            if held_out.is_better(learned.weights, fedavg.weights):
                kept = learned
        before = proxy.judge(fedavg.weights).loss
        after = before if kept is fedavg else proxy.judge(kept.weights).loss
        losses = {"proxy_loss_before": before, "proxy_loss_after": after}
        return kept._replace(metrics={"guarded": 1.0, "clamped": 0.0, **kept.metrics, **losses})

    def _learn(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.fedlaw_weight_optimization import Mixture, learn_mixture
        from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

        mean = average_cohort(cohort)
        samples = [update.weight for update in cohort.updates]
        start = Mixture(1.0, [count / sum(samples) for count in samples])
        if not self.epochs:
            return AggregationResult(mean, {}, start.metrics(cohort))
        models = [update.weights for update in cohort.updates]
        loss_before = proxy.judge(mean).loss
        kept = learned = learn_mixture(self, cohort, proxy, mean, self.learn)
        weights = kept.combine(models)
        score = proxy.judge(weights)
        fell = (
            self.guard and kept.scale != 1.0 and _has_accuracy_dropped(score, proxy.judge(cohort.weights), kept.scale)
        )
        if fell:
            kept = start if self.learn == "gamma" else learn_mixture(self, cohort, proxy, mean, "lambda")
            weights = kept.combine(models)
            score = proxy.judge(weights)
        elif self.guard and kept.scale > 1 and _has_too_few_errors(score, proxy):
            kept = Mixture(1.0, kept.shares)
            weights = kept.combine(models)
            score = proxy.judge(weights)
        if not score.loss < loss_before:
            kept, weights = start, mean
            score = proxy.judge(weights)
        if (fell or self.fine_tune) and bool(
            (tuned := FineTuning().fine_tune(weights, proxy))[PARAMETERS].isfinite().all()
        ):
            weights, score = tuned, proxy.judge(tuned)
        metrics = {
            **kept.metrics(cohort),
            "proxy_loss_before": loss_before,
            "proxy_loss_after": score.loss,
            "guarded": float(kept is not learned),
            "clamped": float(abs(log(kept.scale)) > self.limit - 1e-9),
        }
        return AggregationResult(weights, {}, metrics)


def _has_accuracy_dropped(now: ProxyScore, before: ProxyScore, scale: float) -> bool:
    """Return whether accuracy dropped significantly, or dropped at all while the model was shrunk."""
    return now.is_below(before) or (scale < GAMMA_THRESHOLD and now.accuracy < before.accuracy)


def _has_too_few_errors(score: ProxyScore, proxy: ProxyData) -> bool:
    """Return whether the proxy set is fitted too well to calibrate γ."""
    from ripieno.trainers.training.federated_server_data import Proxy

    if isinstance(proxy, Proxy) and not behaviors.detects_fitted_proxy(proxy.context.task._compute.behavior):
        return False
    accuracy = score.accuracy / 100 if score.accuracy > 1 else score.accuracy  # a custom one may be a percentage
    return round((1 - accuracy) * score.samples, 3) < MIN_ERRORS
