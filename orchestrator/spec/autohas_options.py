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
        description="if true, the targets are upper limits: a model below a target is not penalized, and the chosen "
        "model exceeds no target",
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
        "model. The budget includes scoring the candidates and retraining the best ones. Default: the cost of training "
        "one model or of 8,000 steps, whichever is more, plus the final retraining (search.confirm)",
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
        description="rule for how many workers to wait for. With `weights: supernet`, the rule sets how many gradients "
        "each training step waits for. Otherwise, it sets how many candidates' scores AutoHAS waits for before it "
        "updates its sampling distribution (the policy)",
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
        description="number of training steps before a candidate is scored. With fewer than 20 steps, the scores are "
        "misleading",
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
        description="number of evenly spaced values to try in each numeric range of search.space. Default: five, or "
        "more on a log scale so that each factor of 10 has at least two",
    )
    weights: Literal["auto", "supernet", "fresh", "young", "kept"] = Field(
        default="auto",
        description="the weights that each candidate starts from. `supernet` trains shared weights once, as `train` "
        "would, and scores candidates along the way. The other values train each candidate briefly: `fresh` from new "
        "weights, `kept` from one set of shared weights, and `young` from shared weights that are reset periodically. "
        "`auto` picks `supernet` if a budget is set (`trainings`, search.budget_steps or search.budget_gpu_s). `auto` "
        "also picks `supernet` if a supernet supports search.space and all AutoHAS options except `cost` have their "
        "defaults. Otherwise, `auto` picks `kept` if only the architecture is searched, and `fresh` if not",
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
        description="names of model.* hyperparameters in search.space, such as [model.activation]. Two architectures "
        "share weights only if they have the same values for these hyperparameters",
    )
    warm_up: int | None = Field(
        default=None,
        ge=0,
        le=1_000_000_000,
        description="number of iterations at the start that only train the shared weights, before AutoHAS begins to "
        "favor the better configurations. Default: 0. With `weights: kept`, the default is a quarter of `updates`",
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
        "hyperparameter, so that every value can still be sampled. With `floor: 0`, a supernet search still uses 0.3 "
        "for the architecture choices",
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
