"""Settings of synchronous training."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil
from typing import Any, Literal, TypeAlias

from ripieno.orchestrator.engine.core.messages import Json, Late
from ripieno.orchestrator.engine.core.retry_policy import FIRST_TIMEOUT_FACTOR, MIN_TIMEOUT_S, TIMEOUT_FACTOR
from ripieno.orchestrator.engine.spaces.trial_score import Mode
from ripieno.orchestrator.train.strategy.reduce_lr_on_plateau import OnPlateau

Interval: TypeAlias = Mapping[str, float]
"""An interval, {"epochs": > 0} or {"rounds": >= 1}."""


@dataclass(frozen=True, slots=True)
class LearningRate:
    """Learning rate scaling and scheduling.

    Attributes:
        rule: Scaling with k as η(k) = η·(k/workers)^p. "constant" is p = 0, "proportional" p = 1, and "knee" finds p by
            range tests at the start.
        schedule: A torch.optim.lr_scheduler, {"name": …, options}, stepped `per` round or epoch. "30%" in it means that
            share of the training.
        plateau: Reduction on a validation plateau, if any.
        part: If the training is only the first part of a longer one, the epochs that the schedule is written for, and
            the share of the schedule that is stretched over this part.
    """

    rule: Literal["constant", "proportional", "knee"] = "constant"
    schedule: Mapping[str, Json] | None = None
    per: Literal["round", "epoch"] = "round"
    plateau: OnPlateau | None = None
    part: tuple[float, float] | None = None


@dataclass(frozen=True, slots=True)
class LocalSteps:
    """Local SGD: each worker takes `steps` >= 1 steps per round.

    Attributes:
        outer: The optimizer applied to the mean pseudo-gradient, {"name": …, "lr": …}.
    """

    steps: int
    outer: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class GlobalBatch:
    """A global batch of `gradients` >= 1 mini-batches, divided among however many workers are present.

    Attributes:
        max_gradients: Upper limit, >= gradients. The batch grows up to it where that costs no time, and the learning
            rate grows with the gain.
    """

    gradients: int
    max_gradients: int

    @property
    def elastic(self) -> bool:
        return self.max_gradients > self.gradients

    def round_up(self, workers: int) -> int:
        """Return the smallest number of gradients that keeps all workers equally busy, up to `max_gradients`."""
        return min(self.max_gradients, ceil(self.gradients / workers) * workers)


@dataclass(frozen=True, slots=True)
class Lawa:
    """Latest weight averaging: the mean of the last `checkpoints` >= 2 versions, taken at the interval `every`."""

    checkpoints: int
    every: Interval


@dataclass(frozen=True, slots=True)
class EarlyStopping:
    """Stop after `patience` >= 1 consecutive evaluations that improve by at most `min_delta` >= 0."""

    patience: int
    min_delta: float


@dataclass(frozen=True, slots=True)
class Checkpoints:
    """Periodic checkpoints at the interval `every` (None for none), of which the newest `keep` >= 1 are kept."""

    every: Interval | None
    keep: int


@dataclass(frozen=True, slots=True)
class Collective:
    """Settings of the collective exchange.

    Attributes:
        always: Use it from the start. Otherwise only once a worker is on another host than the engine.
        required: Fail the run if it cannot work. Otherwise fall back to the central exchange.
        dtype: Data type of gradients on the wire.
        exact: Recomputing a step must give the same bits.
        snapshot_s: Interval between snapshots of the replica; None chooses it from their cost.
        min_workers: Fewest members that excluding a slow host may leave.
        in_place_parameters: The model size from which a single worker uses it on any host.
        skips_stalled: Give up on a counted gradient whose backward pass stalls.
        replaces_stalled: Have other members compute the gradients of a global batch that the quorum did not wait for.
        quorum: The name of the quorum that the members apply under a lease, with `quorum_options` and `seed`.
        hard_deadline_s: The time after which a gradient counts as hung; None derives it from the steps so far.
        audit_every: Steps between audits, if any.
        balances: Leases divide the global batch with a `BalancedDealer`.
    """

    always: bool = True
    required: bool = True
    dtype: Literal["int32", "float32", "bfloat16"] = "int32"
    exact: bool = True
    snapshot_s: float | None = None
    min_workers: int = 1
    in_place_parameters: int = 0
    skips_stalled: bool = False
    replaces_stalled: bool = False
    quorum: str = "full"
    quorum_options: Mapping[str, Any] = field(default_factory=dict)
    seed: int = 0
    hard_deadline_s: float | None = None
    audit_every: int | None = None
    balances: bool = False

    def is_audit_due(self, step: int) -> bool:
        return self.audit_every is not None and step % self.audit_every == 0

    def get_hang_s(self, longest_s: float) -> float:
        """Return the time after which a gradient counts as hung, given the longest recent step or 0."""
        return self.hard_deadline_s or max(
            MIN_TIMEOUT_S, TIMEOUT_FACTOR * longest_s or FIRST_TIMEOUT_FACTOR * MIN_TIMEOUT_S
        )


@dataclass(frozen=True, slots=True)
class SyncTrainingSettings:
    """All settings of the `train` strategy.

    Attributes:
        batch_size: Samples per gradient, >= 1.
        epochs: Positive, may be fractional.
        optimizer: {"name": …, "lr": …, …}.
        workers: The n of the learning rate rule, >= 1.
        shared: The global batch. None means at most one gradient per worker and step.
        step: The `StepOptions` of the mean gradient, or of each local step.
        model: Arguments of `Task.model`.
        evaluate_every: Interval between validations.
        gradient_statistics: Report gradient norms and the effective learning rate to the quorum.
        statistics_every: Steps between the costly statistics; see `are_statistics_due` and `is_rate_due`.
        needs_variance: The quorum reads the gradients' variance, even after a step that counts only one.
        rough_norms: The norms of single gradients may be less precise, because they do not affect a step's size.
        prefetch: Number of blocks that each worker loads ahead.
        backward: The other `TrainOptions`, which only the workers read.
        late: Treatment of late gradients.
        overlap: Exchange one round's pseudo-gradients during the next round's local steps. Needs the central exchange.
        ema: Decay in (0, 1) of the weights' moving average, warmed up as (1 + step)/(10 + step).
        best: The validation metric (without prefix) and direction by which the best version is kept, if any.
        drop_last: Drop an incomplete last batch.
        started: Start from the weights START instead of a new initialization.
        continues: Start from another run's final checkpoint.
        trainer: Engine of multi-process workers, see `trainers.distributed`; None for single-process workers.
        compression: Codec for results, {"name": …, options}, see `trainers.gradient_compression`; None for none.
        on_workers: Workers initialize and validate the model instead of the aggregator, which has no GPU.
        single_worker: The only worker initializes the model, since it may train without the aggregator.
        max_steps: The step after which training ends, unless `epochs` ends it before.
        waits_for_retries: A step waits for a batch whose gradient was discarded before.
    """

    batch_size: int
    epochs: float
    optimizer: Mapping[str, Any]
    workers: int = 1
    shared: GlobalBatch | None = None
    step: Mapping[str, Json] = field(default_factory=dict)
    model: Mapping[str, Any] = field(default_factory=dict)
    evaluate_every: Interval = field(default_factory=lambda: {"epochs": 1.0})
    gradient_statistics: bool = False
    statistics_every: int = 1
    needs_variance: bool = True
    rough_norms: bool = False
    prefetch: int = 0
    backward: Mapping[str, Json] = field(default_factory=dict)
    late: Late = Late.DROP
    learning_rate: LearningRate = field(default_factory=LearningRate)
    local: LocalSteps | None = None
    overlap: bool = False
    ema: float | None = None
    lawa: Lawa | None = None
    best: tuple[str, Mode] | None = None
    stopping: EarlyStopping | None = None
    checkpoints: Checkpoints | None = None
    drop_last: bool = False
    started: bool = False
    continues: bool = False
    trainer: Mapping[str, Json] | None = None
    compression: Mapping[str, Json] | None = None
    on_workers: bool = False
    single_worker: bool = False
    max_steps: int | None = None
    waits_for_retries: bool = False

    @property
    def blocks_per_step(self) -> int:
        """The blocks of a planned step, in which every gradient counts."""
        return self.workers * (self.local.steps if self.local else 1)

    @property
    def step_optimizer(self) -> Mapping[str, Any]:
        """The optimizer that is applied to the aggregated results."""
        return self.local.outer if self.local else self.optimizer
