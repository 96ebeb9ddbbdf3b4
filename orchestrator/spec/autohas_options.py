"""The options of `search.method.autohas`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

from pydantic import Field

from ripieno.orchestrator.searching.architecture_parameters import searches_training
from ripieno.orchestrator.searching.space_discretization import Category
from ripieno.orchestrator.spec.quorum_options import Quorum
from ripieno.orchestrator.spec.shared_sections import Section


class Cost(Section):
    """Target model cost. The reward is penalized by the relative distance from it."""

    parameters: int | None = Field(
        default=None, ge=1, le=1_000_000_000_000, description="target number of trainable parameters"
    )
    flops: float | None = Field(
        default=None,
        gt=0,
        le=1e18,
        description="target number of FLOPs per sample, counted while Task.metrics evaluates the model",
    )
    latency_s: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        description="target latency in seconds per sample, measured while Task.metrics evaluates the model on a worker",
    )
    weight: float = Field(
        default=0.1,
        gt=0,
        le=1e6,
        description="strength of the penalty for missing a target. A candidate model's reward (derived from its "
        "validation metric) is reduced by weight * abs(cost / target - 1). With `limit: true`, only a cost above the "
        "target is penalized",
    )
    limit: bool = Field(
        default=False,
        description="if true, the targets are upper limits: only a cost above a target is penalized, and the chosen "
        "model stays within all targets",
    )

    @property
    def targets(self) -> Mapping[str, float]:
        """The targets that are set, by name."""
        targets = self.model_dump(exclude={"weight", "limit"}, exclude_none=True)
        return {name: float(target) for name, target in targets.items()}


class AutohasOptions(Section):
    """Rewards of sampled configurations train a policy, whose best are retrained from scratch."""

    trainings: float | None = Field(
        default=None,
        gt=1,
        le=1e6,
        description="compute budget of a supernet (weight-sharing) search, as a multiple of the cost of training one "
        "model. The budget includes scoring the candidates and retraining the best ones. By default, the search gets "
        "the cost of one training (at least 8,000 steps), and the final retraining (search.confirm) is extra",
    )
    updates: int = Field(
        default=100,
        ge=1,
        le=1_000_000_000,
        description="maximum number of updates of the policy, the learned distribution from which AutoHAS samples "
        "configurations",
    )
    candidates: int | None = Field(
        default=None,
        ge=2,
        le=10_000,
        description="number of configurations that AutoHAS tries before each update of its policy (the distribution "
        "that it samples configurations from). Default: one per worker, but at least four",
    )
    quorum: Quorum = Field(
        default=Quorum.model_validate("full"),
        description="rule for how many results to wait for. In a supernet search, the results are the gradients of a "
        "training step. Otherwise, they are the candidates' scores from which AutoHAS updates its sampling "
        "distribution",
    )
    late: bool = Field(
        default=True,
        description="if true, a candidate's score that arrives after AutoHAS has updated its sampling distribution "
        "(the policy) is used in the next update",
    )
    steps: int = Field(
        default=20,
        ge=1,
        le=1_000_000,
        description="number of steps for which each candidate is trained before it is scored. With fewer than 20 "
        "steps, the scores are misleading",
    )
    validation_samples: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="number of validation samples that candidates are scored on. A new subset is drawn for each update "
        "of the AutoHAS sampling distribution (the policy). Default: the batch size (at least 32) with `weights: "
        "supernet`, and 256 otherwise",
    )
    values: int | None = Field(
        default=None,
        ge=1,
        le=10_000,
        description="number of evenly spaced values to try in each numeric range of search.space. Default: 5. A wide "
        "log range gets more, at least 2 per order of magnitude",
    )
    weights: Literal["auto", "supernet", "fresh", "young", "kept"] = Field(
        default="auto",
        description="how candidates get their weights. `supernet` trains one set of shared weights and scores "
        "candidates along the way. With the other values, each candidate is trained briefly: from new weights "
        "(`fresh`), from shared weights (`kept`), or from shared weights that are reset periodically (`young`). "
        "`auto` picks the first that applies: (1) `supernet`, if `trainings`, search.budget_steps or "
        "search.budget_gpu_s is set; (2) `supernet`, if it supports search.space and no AutoHAS option but `cost` is "
        "changed; (3) `kept`, if only the architecture is searched; (4) `fresh`",
    )
    renew: int = Field(
        default=5,
        ge=1,
        le=1_000_000_000,
        description="with `weights: young`, how often the weights that candidates share are reset, counted in updates "
        "of the AutoHAS sampling distribution (the policy)",
    )
    share_steps: int = Field(
        default=1,
        ge=1,
        le=1_000_000,
        description="number of steps for which each sampled architecture trains the shared weights. These steps use "
        "search.optimizer",
    )
    group_by: list[str] = Field(
        default=[],
        description="model.* hyperparameters that two architectures must agree on to share weights. For example, "
        "[model.activation] keeps separate shared weights for each activation function",
    )
    warm_up: int | None = Field(
        default=None,
        ge=0,
        le=1_000_000_000,
        description="number of initial rounds in which random architectures train the shared weights, before the "
        "first candidate is scored. Default: a quarter of `updates` with `weights: kept`, and 0 otherwise",
    )
    cost: Cost | None = Field(
        default=None,
        description="model size or speed that the search aims for, written as {parameters: N}, {flops: N} or "
        "{latency_s: S}. Default: no target",
    )
    learning_rate: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        description="learning rate of the Adam optimizer that trains the AutoHAS policy (the distribution that "
        "configurations are sampled from). Default: 0.3, lowered automatically in a supernet search with many policy "
        "updates",
    )
    momentum: float = Field(
        default=0.9,
        ge=0,
        lt=1,
        description="beta1 of the Adam optimizer that trains the AutoHAS policy (the distribution that configurations "
        "are sampled from)",
    )
    baseline: Literal["leave_one_out", "average", "none"] = Field(
        default="leave_one_out",
        description="REINFORCE baseline that is subtracted from each candidate's reward (derived from its validation "
        "metric). `leave_one_out` is the mean reward of the other candidates in the same update, `average` is a "
        "running average, and `none` subtracts nothing",
    )
    entropy: float = Field(
        default=0.0,
        ge=0,
        le=1e6,
        description="weight of the entropy bonus, which keeps AutoHAS from settling on one configuration too early",
    )
    floor: float = Field(
        default=0.0,
        ge=0,
        lt=1,
        description="share of the sampling probability that AutoHAS spreads evenly over all values of a "
        "hyperparameter, so that every value can still be sampled. For the architecture choices of a supernet search, "
        "0 is replaced by 0.3",
    )
    confident: float = Field(
        default=0.9,
        gt=0,
        le=1,
        description="the search stops early once AutoHAS's probability of sampling one particular configuration "
        "exceeds this value",
    )

    def resolve_weights(self, decisions: Sequence[Category]) -> Literal["fresh", "young", "kept"]:
        """Resolve `weights: auto` for a search space.

        Warm shared weights mislead a search over training options: a large learning rate first lowers their accuracy.
        """
        match self.weights:
            case "auto" | "supernet":
                return "fresh" if searches_training(decisions) else "kept"
            case weights:
                return weights
