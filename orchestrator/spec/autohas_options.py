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
        default=None, gt=0, le=1e18, description="target number of FLOPs that Task.metrics needs for one sample"
    )
    latency_s: float | None = Field(
        default=None,
        gt=0,
        le=1e6,
        description="target time in seconds that Task.metrics takes for one sample on a worker",
    )
    weight: float = Field(
        default=0.1,
        gt=0,
        le=1e6,
        description="amount subtracted from a candidate's reward if its cost misses the target by 100%",
    )
    limit: bool = Field(
        default=False,
        description="if true, the targets are upper limits: cheaper models are not penalized, and the chosen model "
        "exceeds none of them",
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
        "model. It includes scoring the candidates and retraining the best ones. Default: the search costs one "
        "training or 8,000 steps, whichever is more, and the retraining of search.confirm is extra",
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
        description="number of configurations that AutoHAS tries for each policy update. Default: one per worker, "
        "but at least four",
    )
    quorum: Quorum = Field(
        default=Quorum.model_validate("full"),
        description="rule for how many workers to wait for. With `weights: supernet`, it applies to the gradients of "
        "each training step. Otherwise, it applies to the candidates' scores in each policy update",
    )
    late: bool = Field(
        default=True,
        description="if true, a candidate's score that arrives too late for its policy update is used in the next "
        "update",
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
        description="number of validation samples that candidates are scored on. A new subset is drawn for each "
        "policy update. Default: the batch size (at least 32) for a supernet, otherwise 256",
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
        "`auto` picks `supernet` if a budget is set. It also does so if a supernet supports search.space and no "
        "AutoHAS option other than `cost` is set. Otherwise, `auto` picks `kept` if only the architecture is "
        "searched, and `fresh` if not",
    )
    renew: int = Field(
        default=5,
        ge=1,
        le=1_000_000_000,
        description="number of policy updates between resets of the shared weights. It applies only with `weights: "
        "young`",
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
        description="number of warm-up iterations, which train the shared weights without updating the policy. "
        "Default: a quarter of the `updates` option with `weights: kept`, and 0 otherwise",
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
        description="learning rate of the Adam optimizer that trains the AutoHAS policy. Default: 0.3, lowered "
        "automatically for a supernet with many policy updates",
    )
    momentum: float = Field(
        default=0.9, ge=0, lt=1, description="beta1 of the Adam optimizer that trains the AutoHAS policy"
    )
    baseline: Literal["leave_one_out", "average", "none"] = Field(
        default="leave_one_out",
        description="baseline that is subtracted from each reward. `leave_one_out` is the mean reward of the other "
        "candidates in the same update, `average` is a running average, and `none` subtracts nothing",
    )
    entropy: float = Field(
        default=0.0, ge=0, le=1e6, description="weight of the entropy bonus, which keeps the AutoHAS policy exploring"
    )
    floor: float = Field(
        default=0.0,
        ge=0,
        lt=1,
        description="share of the policy's probability that is spread evenly over all options, so that every option "
        "can still be sampled. If it is 0, a supernet search still uses 0.3 for the architecture choices",
    )
    confident: float = Field(
        default=0.9,
        gt=0,
        le=1,
        description="the search stops early once the policy gives one configuration more than this probability",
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
