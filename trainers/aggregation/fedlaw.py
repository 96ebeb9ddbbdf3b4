"""FedLAW: client weights λ and a global shrinking factor γ, learned each round on the server's proxy data."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal, TypeAlias

from msgspec import Meta

from ripieno import behaviors
from ripieno.trainers.aggregation.aggregation_rule_interface import (
    AggregationResult,
    Cohort,
    ProxyBatch,
    ProxyData,
    ProxyEpochs,
    Rule,
)

Learn: TypeAlias = Literal["both", "lambda", "gamma"]
"""The scalars to learn. The others keep their FedAvg values."""


class FedLaw(Rule, frozen=True):
    """Client weights and a global shrinking factor, learned on the proxy set.

    w ← γ·Σᵢ λᵢ·wᵢ, optimized by Adam on the proxy set from λᵢ = nᵢ / Σⱼ nⱼ and γ = 1. No state is kept between rounds.

    With `guard`, the server learns on one half of the proxy set, and leaves FedAvg's model only for one whose loss on
    the other half is significantly lower; see `fedlaw_model_selection`.

    Exact: zero epochs give FedAvg bit for bit. Floating-point buffers are averaged with λ and never scaled by γ.
    Metrics: gamma, lambda.CLIENT, proxy_loss_before (FedAvg's), proxy_loss_after (the result's), and these flags:
        fedlaw_kept (the result uses the learned weights), fine_tuned (the server trained it further), guarded (the
        learned weights were dropped, or their γ was), clamped (γ is at its limit) and, only if set, proxy_too_small.
    Cost: per epoch, a forward and backward pass over the proxy set.
    Source: Li, Lin, Shang, Wu 2023, arXiv:2302.10911, appendix and code, learning γ and λ jointly. We add the limit,
        the guard, the closed-form gradient and the handling of buffers.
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
            description="FedLAW scales the averaged model by a learned factor between exp(-limit) and 1, or without "
            "guard exp(limit)",
        ),
    ] = 0.7
    guard: Annotated[
        bool,
        Meta(
            description="if true, the server learns on one half of its own samples (federate.proxy), where it also "
            "tries a few SGD steps and fine-tuning, and keeps FedAvg's model unless the loss on the other half "
            "confirms a gain. false is the published method, which learns on all samples without this check"
        ),
    ] = True
    fine_tune: Annotated[
        bool,
        Meta(
            description="if true, the server also fine-tunes FedLAW's model on its own samples (federate.proxy) in "
            "every round. With guard, that result too must be confirmed. Use it with `learn: lambda` (no scaling)"
        ),
    ] = False

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.fedlaw_earlier_guards import combine_with_earlier_guards
        from ripieno.trainers.aggregation.fedlaw_model_selection import select_model
        from ripieno.trainers.training.federated_server_data import Proxy

        if isinstance(proxy, Proxy) and behaviors.checks_fedlaw_by_loss(proxy.behavior):
            return select_model(self, cohort, proxy)
        return combine_with_earlier_guards(self, cohort, proxy)
