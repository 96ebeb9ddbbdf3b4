"""The section `train`: synchronous data-parallel training that does not wait for stragglers."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from pydantic import ConfigDict, Field, JsonValue

from orchestrator.quorum import Need
from orchestrator.spec.common import (
    DROP_LAST,
    START,
    ByMetric,
    Every,
    EveryEpochs,
    OneOf,
    Optimizer,
    Section,
    VerbSection,
    Workers,
)
from orchestrator.spec.compression import Compression
from orchestrator.spec.quorum import Quorum
from orchestrator.spec.trainer import TRAINER, Trainer


class Schedule(Section):
    """A schedule and its options: every further key is an option of its class, "30%" that part of the training."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, JsonValue]

    name: str = Field(
        description="a class of torch.optim.lr_scheduler, in any case: CosineAnnealingLR, OneCycleLR, …; or another: "
        "package.module:Class"
    )
    per: Literal["round", "epoch"] = Field(default="round", description="how often it is stepped")

    @property
    def options(self) -> dict[str, JsonValue]:
        """Keyword arguments of the class."""
        return self.__pydantic_extra__


class EmaOptions(Section):
    """An exponential moving average of the weights."""

    decay: float = Field(
        default=0.999,
        gt=0,
        lt=1,
        description="how much of it stays at each step; less at first: (1 + step) / (10 + step)",
    )


class LawaOptions(Section):
    """The mean of the latest versions of the weights."""

    checkpoints: int = Field(default=5, ge=2, le=10_000, description="versions, the newest among them")
    every: Every = Field(default=EveryEpochs(epochs=1.0), description="between them, {epochs: X} or {rounds: N}")


class Average(OneOf):
    """What the model is the average of."""

    ema: EmaOptions | None = None
    lawa: LawaOptions | None = None


class Best(ByMetric):
    """By what one version of the weights is better than another."""


class EarlyStopping(Best):
    """The run ends when the metric no longer improves, and its model is the best version."""

    patience: int = Field(default=3, ge=1, le=1_000_000_000, description="evaluations in a row without an improvement")
    min_delta: float = Field(default=0.0, ge=0, le=1e30, description="improvements count once they add up to more")


class Plateau(ByMetric):
    """Lower learning rates once a validation metric no longer improves: torch's ReduceLROnPlateau."""

    factor: float = Field(default=0.1, gt=0, lt=1, description="what the learning rate is multiplied by")
    patience: int = Field(
        default=10, ge=0, le=1_000_000_000, description="evaluations in a row without a better metric that may pass"
    )
    threshold: float = Field(
        default=1e-4, ge=0, le=1e30, description="better is by more than that, relative to the best so far"
    )
    cooldown: int = Field(default=0, ge=0, le=1_000_000_000, description="evaluations after it that do not count")
    min_lr: float = Field(default=0.0, ge=0, le=1e6, description="it is never lower")


class Checkpoints(Section):
    """Versions of the weights that are written as safetensors while the run goes on."""

    every: Every | None = Field(default=None, description="between them, {epochs: X} or {rounds: N}; null: none")
    keep: int = Field(default=3, ge=1, le=100_000, description="of those at intervals the newest so many")
    best: Best | None = Field(default=None, description="also the best version so far, by this; null: no such file")


class ElasticBatch(Section):
    """Steps of more gradients than were asked for, where there are workers for them."""

    max: int = Field(ge=1, le=1_000_000_000, description="samples of a step at most")


class Train(VerbSection):
    """Synchronous data-parallel training that does not wait for stragglers."""

    workers: Workers = Field(description="processes that compute gradients")
    batch_size: int = Field(default=64, ge=1, le=1_000_000_000, description="samples of one gradient")
    gradients_per_round: int | None = Field(
        default=None,
        ge=1,
        le=100_000,
        description="gradients of a step, shared out among however many workers there are, so that its batch stays; "
        "null: one of each worker, as the quorum says",
    )
    elastic_batch: ElasticBatch | None = Field(
        default=None,
        description="larger batches while there are workers for them, with the learning rate that they are worth; "
        "null: none",
    )
    drop_last: bool = DROP_LAST
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="an optimizer of torch.optim and its options",
    )
    clip_norm: float | None = Field(
        default=None,
        gt=0,
        le=1e30,
        description="largest norm of a round's mean gradient, of each one where steps are local; null: no clipping",
    )
    micro_batch_size: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="samples of one forward and backward pass; null: the whole batch at once",
    )
    precision: Literal["float32", "bfloat16", "float16"] = Field(
        default="float32", description="of forward and backward passes, by torch.autocast; float16 scales the loss"
    )
    late: Literal["drop", "interrupt"] = Field(
        default="drop",
        description="gradients that come too late: drop them when they are done, or interrupt them at a micro-batch",
    )
    learning_rate_schedule: Schedule | None = Field(
        default=None, description="how the learning rate changes over the run; null: it stays"
    )
    learning_rate_plateau: Plateau | None = Field(
        default=None,
        description="lower it when a validation metric no longer improves; training waits for each evaluation; null: "
        "evaluations change nothing",
    )
    learning_rate_rule: Literal["constant", "proportional", "knee"] = Field(
        default="constant",
        description="how it follows k, the gradients of a step: not at all, as k / workers, or as range tests say",
    )
    local_steps: int = Field(
        default=1, ge=1, le=1_000_000, description="steps of its own that a worker takes before it answers"
    )
    outer_optimizer: Optimizer | None = Field(
        default=None,
        description="steps along the mean of what the workers' own steps changed; null: sgd, lr 0.7, momentum 0.9, "
        "nesterov, with overlap lr 0.5; of one worker, or one step, or with top_k, sgd with lr 1: as they went",
    )
    overlap: bool = Field(
        default=False,
        description="workers take their next local steps while the last ones are exchanged, for slow networks",
    )
    trainer: Trainer | None = TRAINER
    quorum: Quorum = Field(
        default_factory=lambda given: Quorum.model_validate(_usual_quorum(**given)),
        description="how many gradients of a round to wait for; bell, where workers take steps of their own, and full, "
        "where gradients are shared out",
        json_schema_extra={"default": "dynamic"},
    )
    compression: Compression | None = Field(
        default=None,
        description="send gradients, or what local steps changed, in fewer bytes, for slow networks; null: as they are",
    )
    average: Average | None = Field(
        default=None, description="the model is an average of versions of the weights, ema or lawa; null: the last one"
    )
    early_stopping: EarlyStopping | None = Field(
        default=None, description="end before the last epoch when nothing improves; null: train for all"
    )
    checkpoints: Checkpoints = Field(
        default=Checkpoints(), description="versions of the weights in files, in the run's folder or storage"
    )
    start: str | None = START
    continues: str | None = Field(
        default=None,
        min_length=1,
        description="a run of train that is done, by its id or `last`: goes on with its weights, its optimizer and its "
        "place in the data, until there were `epochs` in all; null: begins anew",
    )
    epochs: float = Field(default=1.0, gt=0, le=1e6, description="passes over the training data; fractions are allowed")
    evaluate_every: Every = Field(
        default=EveryEpochs(epochs=1.0),
        description="between evaluations on validation data, {epochs: X} or {rounds: N}; the end is always evaluated",
    )

    @property
    def steps_itself(self) -> bool:
        """Whether workers step, and not the aggregator."""
        return _stepping(self.workers, self.local_steps, self.trainer)

    @property
    def slots(self) -> int:
        """With `overlap` a worker sends, steps and receives at one time."""
        return 3 if self.overlap else 1

    @property
    def shared_out(self) -> int:
        """How many gradients a step has, whoever computes them, where the batch is not larger; 0: one of each
        worker."""
        return self.gradients_per_round or int(self.elastic_batch is not None)

    @property
    def most_results(self) -> int:
        """There are never more in a round."""
        if self.elastic_batch is not None:
            return max(self.shared_out, self.elastic_batch.max // self.batch_size)
        return self.shared_out or self.most_workers

    @property
    def lacks(self) -> Collection[Need]:
        """What no quorum can go by here."""
        late = {Need.LATE} if self.late == "interrupt" else set()
        one_each = {Need.ONE_EACH} if self.shared_out else set()
        return late | one_each | (set() if self.steps_itself else {Need.PARTS})

    @property
    def outer(self) -> Optimizer:
        """The outer optimizer, where workers step."""
        several = self.local_steps > 1 and self.most_workers > 1
        delayed = self.compression is not None and self.compression.delays
        with_momentum = OVERLAPPED if self.overlap else OUTER
        return self.outer_optimizer or (with_momentum if several and not delayed else AS_THEY_WENT)


def _usual_quorum(
    workers: Workers = 1,
    gradients_per_round: int | None = None,
    elastic_batch: ElasticBatch | None = None,
    local_steps: int = 1,
    trainer: Trainer | None = None,
    **_: object,
) -> str:
    if gradients_per_round is not None or elastic_batch is not None:
        return "full"
    return "bell" if _stepping(workers, local_steps, trainer) else "dynamic"


def _stepping(workers: Workers, local_steps: int, trainer: Trainer | None) -> bool:
    """With a trainer a single worker does, so that its processes share what the optimizer remembers."""
    return local_steps > 1 or (trainer is not None and workers == 1)


OUTER = Optimizer.model_validate({"name": "sgd", "lr": 0.7, "momentum": 0.9, "nesterov": True})
"""Source: Douillard et al. 2023, DiLoCo, arXiv:2311.08105, section 3."""

OVERLAPPED = Optimizer.model_validate({**OUTER.settings, "lr": 0.5})
"""Goes lr·(1 + momentum) of the newest ways at once: about all of them, as a worker does that goes on from its own."""

AS_THEY_WENT = Optimizer.model_validate({"name": "sgd", "lr": 1.0})
