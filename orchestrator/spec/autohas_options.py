"""The options of `search.method.autohas`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

from pydantic import Field

from ripieno.orchestrator.engine.spaces.architecture_parameters import searches_training
from ripieno.orchestrator.engine.spaces.space_discretization import Category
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
        description="strength of the penalty for missing a target. The penalty, weight * abs(cost / target - 1), is "
        "subtracted from a model's validation score. Here, cost is the model's parameter count, FLOPs or latency",
    )
    limit: bool = Field(
        default=False,
        description="if true, `parameters`, `flops` and `latency_s` are upper limits. A model below them is not "
        "penalized, and the chosen model never exceeds them",
    )
    min_share: float | None = Field(
        default=None,
        ge=0,
        lt=1,
        description="with `limit`, the share of each limit that the chosen model must use, because shared weights "
        "favor small models. Default: 0.8 of the tightest limit if the space has such models, but 0 with short runs or "
        "`retrain: true`",
    )

    @property
    def targets(self) -> Mapping[str, float]:
        """The targets that are set, by name."""
        targets = self.model_dump(exclude={"weight", "limit", "min_share"}, exclude_none=True)
        return {name: float(target) for name, target in targets.items()}


class AutohasOptions(Section):
    """Rewards of sampled configurations train a policy, whose favorites are then trained in full."""

    trainings: float | None = Field(
        default=None,
        ge=1,
        le=1e6,
        description="total compute budget of a supernet (weight-sharing) search. For example, 10 costs as much as "
        "training one model 10 times, including the training of the finalists (search.confirm). With 1, the "
        "search is the first part of a single training. Default: the cost of one training (at least 8,000 steps), "
        "plus the training of the finalists",
    )
    retrain: bool | None = Field(
        default=None,
        description="if true, the best configurations are trained from scratch, and a cost limit only penalizes "
        "samples. If false, they continue from the supernet's weights, optimizer state and learning rate schedule. By "
        "default, they continue if a supernet search chooses only sizes, or has `trainings: 1` or search.start",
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
        description="how many workers' results each round of AutoHAS waits for, such as `full` (all) or "
        "`{static: {k: 3}}` (the first three). A result is a configuration's score or, with a supernet, a gradient",
    )
    late: bool = Field(
        default=True,
        description="if true, a score that arrives too late for one update of the AutoHAS sampling distribution is "
        "used in the next update",
    )
    steps: int = Field(
        default=20,
        ge=1,
        le=1_000_000,
        description="number of steps for which each sampled configuration is trained before it is scored. With fewer "
        "than 20 steps, the scores are misleading",
    )
    validation_samples: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="number of validation samples that configurations are scored on, resampled for each update of the "
        "AutoHAS sampling distribution. Default: the batch size (at least 32) with `weights: supernet`, and 256 "
        "otherwise",
    )
    values: int | None = Field(
        default=None,
        ge=1,
        le=10_000,
        description="number of evenly spaced values to try in each numeric range of search.space. Default: 5, but at "
        "least 2 per order of magnitude in a log range",
    )
    weights: Literal["auto", "supernet", "fresh", "young", "kept"] = Field(
        default="auto",
        description="which weights a sampled configuration is scored with. `supernet` trains one network whose weights "
        "all configurations share. `fresh` briefly trains each configuration from scratch. `kept` briefly trains each "
        "from shared weights. `young` is like `kept`, but resets the shared weights periodically. `auto` picks "
        "`supernet` if you set a budget (`trainings`, search.budget_steps or search.budget_gpu_s) or `retrain: "
        "false`, or if a supernet supports search.space and you change no AutoHAS option except `cost` and `retrain`. "
        "Otherwise, `auto` picks `kept` for a pure architecture search, and `fresh` for any other",
    )
    renew: int = Field(
        default=5,
        ge=1,
        le=1_000_000_000,
        description="with `weights: young`, the shared weights are reset after this many updates of the AutoHAS "
        "sampling distribution",
    )
    share_steps: int = Field(
        default=1,
        ge=1,
        le=1_000_000,
        description="number of steps that the shared weights are trained with each sampled architecture, using "
        "search.optimizer",
    )
    group_by: list[str] = Field(
        default=[],
        description="model.* hyperparameters whose values each get their own shared weights. For example, "
        "[model.activation] keeps separate shared weights for each activation function",
    )
    warm_up: int | None = Field(
        default=None,
        ge=0,
        le=1_000_000_000,
        description="number of warm-up rounds, in which the shared weights are trained with random architectures and "
        "nothing is scored. Default: a quarter of `updates` with `weights: kept`, and 0 otherwise",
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
        "configurations are sampled from). Default: 0.3, or less in a long supernet search",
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
        "hyperparameter, so that every value can still be sampled. With 0, a supernet search still uses 0.3 for its "
        "architecture choices",
    )
    confident: float = Field(
        default=0.9,
        gt=0,
        le=1,
        description="the search stops early once AutoHAS samples its most likely configuration with a probability "
        "above this value",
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
