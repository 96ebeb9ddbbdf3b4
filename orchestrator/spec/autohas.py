"""The options of `search.method.autohas`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

from pydantic import Field

from orchestrator.searching.architectures import searches_training
from orchestrator.searching.basis import Category
from orchestrator.spec.common import Section
from orchestrator.spec.quorum import Quorum


class Cost(Section):
    """What models are to cost: rewards lose by how far they are from it."""

    parameters: int | None = Field(default=None, ge=1, le=1_000_000_000_000, description="that are trained")
    flops: float | None = Field(
        default=None, gt=0, le=1e18, description="floating-point operations of Task.metrics for one sample"
    )
    latency_s: float | None = Field(
        default=None, gt=0, le=1e6, description="seconds that Task.metrics takes for one sample, on a worker"
    )
    weight: float = Field(
        default=0.1, gt=0, le=1e6, description="of the reward, lost by a model of twice the cost, or next to none"
    )

    @property
    def targets(self) -> Mapping[str, float]:
        """Those that are given, by name."""
        targets = self.model_dump(exclude={"weight"}, exclude_none=True)
        return {name: float(target) for name, target in targets.items()}


class AutohasOptions(Section):
    """Short tries of drawn configurations teach a policy; its favourites are trained from scratch."""

    updates: int = Field(default=100, ge=1, le=1_000_000_000, description="updates of the policy at most")
    candidates: int | None = Field(
        default=None,
        ge=2,
        le=10_000,
        description="configurations drawn for an update; null: one a worker, four at least",
    )
    quorum: Quorum = Field(default=Quorum.model_validate("full"), description="how many of them an update waits for")
    late: bool = Field(default=True, description="count results that were not waited for in the next update")
    steps: int = Field(
        default=20, ge=1, le=1_000_000, description="training steps of a candidate; fewer than 20 mislead"
    )
    validation_samples: int = Field(
        default=256,
        ge=1,
        le=1_000_000_000,
        description="samples that the candidates of an update are validated on, drawn anew for each",
    )
    values: int | None = Field(
        default=None,
        ge=1,
        le=10_000,
        description="values that stand for a range, spaced evenly, in the logarithm where it is one; null: five, "
        "and in the logarithm two a decade at least",
    )
    weights: Literal["auto", "fresh", "young", "kept"] = Field(
        default="auto",
        description="what candidates begin with. fresh: weights of their own; young: weights that architectures share, "
        "made anew now and then; kept: shared weights throughout; auto: kept if only the architecture is searched, "
        "else fresh",
    )
    renew: int = Field(default=5, ge=1, le=1_000_000_000, description="updates after which young weights are made anew")
    share_steps: int = Field(
        default=1,
        ge=1,
        le=1_000_000,
        description="steps of each architecture of an update on the shared weights, with the default optimizer",
    )
    group_by: list[str] = Field(
        default=[],
        description="parameters of the model in the space, such as model.activation: only architectures that are alike "
        "in these share weights",
    )
    warm_up: int | None = Field(
        default=None,
        ge=0,
        le=1_000_000_000,
        description="rounds that only train shared weights, before the first update; null: a quarter "
        "of updates for kept weights, else 0",
    )
    cost: Cost | None = Field(
        default=None, description="{parameters: N}, {flops: N} or {latency_s: S}, that models are to have; null: any"
    )
    learning_rate: float = Field(default=0.3, gt=0, le=1e6, description="of Adam, on the policy's logits")
    momentum: float = Field(default=0.9, ge=0, lt=1, description="of Adam, its beta1")
    baseline: Literal["leave_one_out", "average", "none"] = Field(
        default="leave_one_out",
        description="what is subtracted from a reward: the mean of the others of its update, "
        "a running average, or nothing",
    )
    entropy: float = Field(default=0.0, ge=0, le=1e6, description="weight of the policy's entropy beside the reward")
    floor: float = Field(
        default=0.0, ge=0, lt=1, description="part of the probability that is spread evenly, so that no option dies out"
    )
    confident: float = Field(
        default=0.9, gt=0, le=1, description="stop where one configuration has more than this probability"
    )

    def weights_for(self, decisions: Sequence[Category]) -> Literal["fresh", "young", "kept"]:
        """Warm shared weights mislead where training is searched: a large learning rate first costs them accuracy."""
        if self.weights != "auto":
            return self.weights
        return "fresh" if searches_training(decisions) else "kept"
