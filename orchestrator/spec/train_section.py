"""The `train` section: synchronous data-parallel training with backup workers."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from pydantic import ConfigDict, Field, JsonValue

from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.spec.distributed_backend_options import TRAINER, Trainer
from ripieno.orchestrator.spec.gradient_compression import Compression
from ripieno.orchestrator.spec.quorum_options import Quorum
from ripieno.orchestrator.spec.schema_generation import TrainSection
from ripieno.orchestrator.spec.shared_sections import (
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

MAX_EPOCHS = 1e6


class Schedule(Section):
    """A learning rate scheduler. Extra keys go to its constructor; "30%" means that fraction of the training."""

    model_config = ConfigDict(extra="allow")
    __pydantic_extra__: dict[str, JsonValue]

    name: str = Field(
        description="name of a torch.optim.lr_scheduler class in any letter case, such as CosineAnnealingLR or "
        "OneCycleLR. For your own scheduler, write package.module:Class"
    )
    per: Literal["round", "epoch"] = Field(
        default="round",
        description="whether the scheduler steps after every optimizer step (`round`) or after every epoch (`epoch`)",
    )

    @property
    def options(self) -> dict[str, JsonValue]:
        """Keyword arguments of the class."""
        return self.__pydantic_extra__

    @property
    def settings(self) -> dict[str, JsonValue]:
        """The name and the options."""
        return {"name": self.name, **self.options}


class EmaOptions(Section):
    """An exponential moving average of the weights."""

    decay: float = Field(
        default=0.999,
        gt=0,
        lt=1,
        description="decay of the moving average per step. As a warm-up, the decay actually used is min(decay, (1 + "
        "step) / (10 + step))",
    )


class LawaOptions(Section):
    """The mean of the latest versions of the weights."""

    checkpoints: int = Field(
        default=5, ge=2, le=10_000, description="number of the latest saved copies of the weights to average"
    )
    every: Every = Field(
        default=EveryEpochs(epochs=1.0),
        description="how often the weights are saved for averaging: {epochs: X}, or {rounds: N} for every N optimizer "
        "steps",
    )


class Average(OneOf):
    """Weight averaging."""

    ema: EmaOptions | None = None
    lawa: LawaOptions | None = None


class Best(ByMetric):
    """The metric that selects the best weights."""


class EarlyStopping(Best):
    """Early stopping. The run's model is then the best one evaluated."""

    patience: int = Field(
        default=3, ge=1, le=1_000_000_000, description="consecutive evaluations without improvement before stopping"
    )
    min_delta: float = Field(
        default=0.0,
        ge=0,
        le=1e30,
        description="minimum change of the validation metric, since its last improvement, that early stopping counts "
        "as a new improvement",
    )


class Plateau(ByMetric):
    """Learning rate reduction when a validation metric stops improving, as in torch's ReduceLROnPlateau."""

    factor: float = Field(
        default=0.1, gt=0, lt=1, description="factor by which each reduction multiplies the learning rate"
    )
    patience: int = Field(
        default=10,
        ge=0,
        le=1_000_000_000,
        description="evaluations without improvement to tolerate before the learning rate is reduced",
    )
    threshold: float = Field(
        default=1e-4, ge=0, le=1e30, description="minimum relative change of the metric that counts as an improvement"
    )
    cooldown: int = Field(
        default=0,
        ge=0,
        le=1_000_000_000,
        description="number of evaluations after a learning rate reduction that do not count toward `patience`",
    )
    min_lr: float = Field(default=0.0, ge=0, le=1e6, description="lower bound of the learning rate")


class Checkpoints(Section):
    """Weights saved as safetensors files during the run."""

    every: Every | None = Field(
        default=None,
        description="how often to save a checkpoint: {epochs: X}, or {rounds: N} for every N optimizer steps. "
        "Default: no periodic checkpoints",
    )
    keep: int = Field(default=3, ge=1, le=100_000, description="number of periodic checkpoints to keep")
    best: Best | None = Field(
        default=None,
        description="if set, the checkpoint with the best value of this validation metric is saved, in addition to any "
        "periodic checkpoints",
    )


class ElasticBatch(Section):
    """A global batch that grows with the number of workers."""

    max: int = Field(ge=1, le=1_000_000_000, description="maximum samples per step")


class Train(TrainSection, VerbSection):  # type: ignore[misc, metaclass]
    """Synchronous data-parallel training with backup workers."""

    workers: Workers = Field(
        description="number of worker processes that compute gradients. For a number that can vary during the run, "
        "write {min: …, max: …}"
    )
    gradients_per_round: int | None = Field(
        default=None,
        ge=1,
        le=100_000,
        description="number of gradients averaged in each optimizer step. Set it to keep the global batch size fixed "
        "when the number of workers changes. Default: each worker contributes at most one gradient, and train.quorum "
        "decides how many a step waits for",
    )
    balance: bool = Field(
        default=False,
        description="if true, the gradients of each step are divided among the workers by their speed and by "
        "`Task.sample_costs`, so that all end together and none is discarded. It needs train.gradients_per_round",
    )
    rebatch: bool = Field(
        default=False,
        description="if true, each gradient's samples are grouped into micro-batches of similar `Task.sample_costs`, "
        "which removes padding",
    )
    elastic_batch: ElasticBatch | None = Field(
        default=None,
        description="if set, the global batch size grows with the number of workers, and the learning rate is scaled "
        "to match (AdaScale)",
    )
    optimizer: Optimizer = Field(
        default=Optimizer.model_validate({"name": "sgd", "lr": 0.05, "momentum": 0.9}),
        description="optimizer class and its options",
    )
    late: Literal["drop", "interrupt"] = Field(
        default="drop",
        description="what to do with a gradient that is too late for its optimizer step. `drop` lets the worker finish "
        "and discards the gradient. `interrupt` stops the computation at the next micro-batch",
    )
    wait_for_retries: bool | None = Field(
        default=None,
        description="if true, a step waits for a batch whose gradient was discarded in an earlier step, so that no "
        "batch is discarded twice. Default: true, except for the quorums that may discard most gradients: `dbw`, "
        "`adasync`, and `dynamic` with `aim: loss`",
    )
    learning_rate_schedule: Schedule | None = Field(
        default=None, description="learning rate schedule. Default: constant"
    )
    learning_rate_plateau: Plateau | None = Field(
        default=None,
        description="if set, the learning rate is reduced when a validation metric stops improving. Training then "
        "pauses for each evaluation",
    )
    learning_rate_rule: Literal["constant", "proportional", "knee"] = Field(
        default="constant",
        description="how the learning rate changes when a step averages gradients from only a fraction f of the "
        "workers. `constant` leaves the rate unchanged. `proportional` multiplies it by f. `knee` multiplies it by f "
        "** p, where p is fitted by learning rate range tests before training",
    )
    local_steps: int = Field(
        default=1,
        ge=1,
        le=1_000_000,
        description="number of optimizer steps that each worker takes on its own before the workers' updates are "
        "averaged (local SGD)",
    )
    outer_optimizer: Optimizer | None = Field(
        default=None,
        description="optimizer that applies the workers' averaged weight change after their local steps. Default: SGD "
        "with Nesterov momentum 0.9 and lr 0.7 (lr 0.5 if train.overlap is true). With one worker, one local step or "
        "top_k compression, the default is plain SGD with lr 1",
    )
    overlap: bool = Field(
        default=False,
        description="if true, workers start their next local steps while their previous updates are still being sent "
        "and averaged",
    )
    exchange: Literal["auto", "collective", "central"] = Field(
        default="auto",
        description="how the workers' gradients are averaged. `collective` uses an unencrypted all-reduce between the "
        "workers. `central` sends all gradients to one process. `auto` picks `collective` for workers with GPUs or on "
        "remote hosts, and for a single worker with a large model",
    )
    exchange_dtype: Literal["int32", "float32", "bfloat16"] = Field(
        default="int32",
        description="data type in which the all-reduce sends gradients. float32 is DDP's sum, with fewer passes, and "
        "bfloat16 also halves the traffic. Only with int32 can `ripieno replay` reproduce the weights exactly",
    )
    audit_every: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="number of steps between checks for faulty hardware (audits). In an audit, all workers compute "
        "the gradient of the same batch. A worker whose gradient is not bit-identical to the others is reported and "
        "removed. Each audit takes as long as one step. Default: no audits",
    )
    trainer: Trainer | None = TRAINER
    quorum: Quorum = Field(
        default_factory=lambda given: Quorum.model_validate(_choose_default_quorum(**given)),
        description="rule for how many gradients each optimizer step waits for. `full` waits for all of them. "
        "`dynamic` chooses the number from the workers' speeds. `bell` waits until half of the "
        "workers finish their local steps, and then stops the others early. Default: `full` if "
        "train.elastic_batch is set, or train.gradients_per_round without train.balance; otherwise `bell` if "
        "train.local_steps is above 1; otherwise `dynamic`",
        json_schema_extra={"default": "dynamic"},
    )
    compression: Compression | None = Field(
        default=None,
        description="method for compressing the gradients or weight updates that workers send. Default: no compression",
    )
    average: Average | None = Field(
        default=None,
        description="if set, the final model is an average of the weights during training. `ema` is an exponential "
        "moving average, and `lawa` is the mean of the latest checkpoints. Default: the last weights",
    )
    early_stopping: EarlyStopping | None = Field(
        default=None, description="if set, training stops when the validation metric no longer improves"
    )
    checkpoints: Checkpoints = Field(
        default=Checkpoints(),
        description="settings for saving checkpoints. They go to the run's folder and are uploaded to a bucket, "
        "or go directly to a folder that is the spec's `storage`",
    )
    start: str | None = START
    continues: str | None = Field(
        default=None,
        min_length=1,
        description="ID of a finished `train` run to continue, or `last` for the latest run. Its weights, optimizer "
        "state and position in the data are kept, and train.epochs is the new total",
    )
    max_steps: int | None = Field(
        default=None,
        ge=1,
        le=1_000_000_000,
        description="number of optimizer steps after which training ends; with train.local_steps, of outer steps. If "
        "train.epochs is also set, training ends at the first of the two limits",
    )
    epochs: float = Field(
        default_factory=lambda given: MAX_EPOCHS if given.get("max_steps") else 1.0,
        gt=0,
        le=MAX_EPOCHS,
        description="passes over the training data; fractions are allowed. With train.max_steps, the default is as "
        "many as those steps need",
        json_schema_extra={"default": 1.0},
    )
    evaluate_every: Every = Field(
        default=EveryEpochs(epochs=1.0),
        description="how often to evaluate on the validation data: {epochs: X}, or {rounds: N} for every N optimizer "
        "steps. The final model is always evaluated",
    )

    @property
    def has_local_optimizer(self) -> bool:
        """True if each worker takes its own optimizer steps."""
        return _takes_local_steps(self.workers, self.local_steps, None if self.fixed_gradients else self.trainer)

    @property
    def replaces_stalled(self) -> bool:
        """True if the global batch is fixed, and other workers compute the batches of one that stalls."""
        return self.gradients_per_round is not None and self.quorum.name == "dynamic"

    @property
    def waits_for_retries(self) -> bool:
        """The value of `wait_for_retries`, or its default for the quorum."""
        if self.wait_for_retries is None:
            return not getattr(self.quorum.policy(), "discards_freely", False)
        return self.wait_for_retries

    @property
    def slots(self) -> int:
        """Work items per worker. With `overlap`, a worker sends, steps and receives concurrently."""
        return 3 if self.overlap else 1

    @property
    def fixed_gradients(self) -> int:
        """Gradients per step regardless of the number of workers, before elastic growth; 0 means one per worker."""
        return self.gradients_per_round or int(self.elastic_batch is not None)

    @property
    def max_results(self) -> int:
        """Maximum number of results in a round."""
        if self.elastic_batch is not None:
            return max(self.fixed_gradients, self.elastic_batch.max // self.batch_size)
        return self.fixed_gradients or self.max_worker_count

    @property
    def unmet_needs(self) -> Collection[Need]:
        """Quorum requirements that this configuration cannot meet."""
        late = {Need.LATE} if self.late == "interrupt" else set()
        one_each = {Need.ONE_EACH} if self.fixed_gradients else set()
        return late | one_each | (set() if self.has_local_optimizer else {Need.PARTS})

    @property
    def outer(self) -> Optimizer:
        """The outer optimizer of local steps."""
        several = self.local_steps > 1 and self.max_worker_count > 1
        delayed = self.compression is not None and self.compression.delays
        with_momentum = OVERLAP_OUTER if self.overlap else DILOCO_OUTER
        return self.outer_optimizer or (with_momentum if several and not delayed else AVERAGING_OUTER)


def _choose_default_quorum(
    workers: Workers = 1,
    gradients_per_round: int | None = None,
    elastic_batch: ElasticBatch | None = None,
    local_steps: int = 1,
    trainer: Trainer | None = None,
    balance: bool = False,
    **_: object,
) -> str:
    if (gradients_per_round is not None and not balance) or elastic_batch is not None:
        return "full"
    return "bell" if _takes_local_steps(workers, local_steps, trainer) else "dynamic"


def _takes_local_steps(workers: Workers, local_steps: int, trainer: Trainer | None) -> bool:
    """Return whether workers take their own steps. A single multi-process worker does, to shard the optimizer state."""
    return local_steps > 1 or (trainer is not None and workers == 1)


DILOCO_OUTER = Optimizer.model_validate({"name": "sgd", "lr": 0.7, "momentum": 0.9, "nesterov": True})
"""Source: Douillard et al. 2023, DiLoCo, arXiv:2311.08105, section 3."""

OVERLAP_OUTER = Optimizer.model_validate({**DILOCO_OUTER.settings, "lr": 0.5})
"""Applies lr·(1 + momentum) ≈ 1 of the newest pseudo-gradient at once, matching a worker that continues from its own.
"""

AVERAGING_OUTER = Optimizer.model_validate({"name": "sgd", "lr": 1.0})
