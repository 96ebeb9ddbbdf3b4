"""Ripieno's variants of FedLAW. The published method is in `fedlaw_paper`."""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal, TypeAlias

from msgspec import Meta, structs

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

LearnOption: TypeAlias = Annotated[
    Learn,
    Meta(
        description="what FedLAW learns. `lambda` is each client's weight in the average, `gamma` is a factor that "
        "scales the averaged model, and `both` learns both"
    ),
]
RateOption: TypeAlias = Annotated[
    float, Meta(gt=0, le=1e6, description="learning rate of the Adam optimizer on the server")
]
LimitOption: TypeAlias = Annotated[
    float,
    Meta(
        ge=0,
        le=100,
        description="FedLAW scales the averaged model by a learned factor between exp(-limit) and 1, or without the "
        "held-out check exp(limit)",
    ),
]
FineTuneOption: TypeAlias = Annotated[
    bool,
    Meta(
        description="if true, the server also fine-tunes FedLAW's model on its own samples (federate.proxy) in every "
        "round. The held-out check covers that result too. Use it with `learn: lambda` (no scaling)"
    ),
]


class FedLawChecked(Rule, frozen=True):
    """FedLAW's weights, server steps or fine-tuning, whichever held-out proxy samples confirm. Not the paper's method.

    w ← γ·Σᵢ λᵢ·wᵢ, optimized by Adam on the proxy set from λᵢ = nᵢ / Σⱼ nⱼ and γ = 1. No state is kept between rounds.

    The server learns and trains on one half of the proxy set, and leaves FedAvg's model only for one whose loss on
    the other half is significantly lower; see `fedlaw_model_selection`.

    Exact: zero epochs give FedAvg bit for bit. Floating-point buffers are averaged with λ and never scaled by γ.
    Metrics: gamma, lambda.CLIENT, proxy_loss_before (FedAvg's), proxy_loss_after (the result's), and these flags:
        fedlaw_kept (the result uses the learned weights), fine_tuned (the server trained it further), guarded (the
        learned weights were dropped, or their γ was), clamped (γ is at its limit) and, only if set, proxy_too_small.
    Cost: per epoch, a forward and backward pass over the proxy set.
    Source: Li, Lin, Shang, Wu 2023, arXiv:2302.10911, appendix and code, learning γ and λ jointly. We add the limit,
        the check, the training on the server, the closed-form gradient and the handling of buffers.
    """

    follows_weights: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    learn: LearnOption = "both"
    lr: RateOption = 0.01
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128
    limit: LimitOption = 0.7
    fine_tune: FineTuneOption = False

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        return FedLaw(**structs.asdict(self)).combine(cohort, proxy)


class FedLaw(Rule, frozen=True):
    """The earlier name of fedlaw_checked, with an option that turns its check off."""

    follows_weights: ClassVar[bool] = True
    uses_proxy: ClassVar[bool] = True

    learn: LearnOption = "both"
    lr: RateOption = 0.01
    epochs: ProxyEpochs = 20
    batch_size: ProxyBatch = 128
    limit: LimitOption = 0.7
    guard: Annotated[
        bool,
        Meta(
            description="true is the rule fedlaw_checked. With false, the server learns on all of its samples "
            "(federate.proxy), without a held-out check. For the published method, use fedlaw_paper"
        ),
    ] = True
    fine_tune: FineTuneOption = False

    def combine(self, cohort: Cohort, proxy: ProxyData) -> AggregationResult:
        from ripieno.trainers.aggregation.fedlaw_model_selection import select_model
        from ripieno.trainers.training.federated_server_data import Proxy

        if not isinstance(proxy, Proxy):
            raise TypeError(
                f"FedLAW got a {type(proxy).__name__} as its proxy data. Pass the one that your rule received"
            )
        return select_model(self, cohort, proxy)
