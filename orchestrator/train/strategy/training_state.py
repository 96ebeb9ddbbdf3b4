"""The state of synchronous training between event batches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum

from msgspec import Struct, field

from ripieno._shared.loss_scale import LossScale
from ripieno.orchestrator.engine.core.messages import NONE, STEPS, Ref
from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks, Span
from ripieno.orchestrator.runtime.strategy.model_evaluation import Evaluation, FinalEvaluation
from ripieno.orchestrator.runtime.strategy.worker_metric_aggregation import Traffic
from ripieno.orchestrator.train.strategy.all_reduce_state import Exchange
from ripieno.orchestrator.train.strategy.early_stopping import BestVersion
from ripieno.orchestrator.train.strategy.elastic_batch_size import BatchProgress
from ripieno.orchestrator.train.strategy.reduce_lr_on_plateau import Plateau
from ripieno.orchestrator.train.strategy.sync_training_settings import Interval


class Phase(StrEnum):
    INIT = "init"  # initialize the weights
    RANGE = "range"  # run learning rate range tests for several k
    GRADIENTS = "gradients"  # workers compute gradients of the newest weights
    SENDING = "sending"  # with overlap: transfer the counted pseudo-gradients
    AGGREGATE = "aggregate"  # the quorum is met; the optimizer steps
    EXPORT = "export"  # collective exchange: a member uploads the newest version, which the engine needs
    JUDGEMENT = "judgement"  # validate the newest version, on which the next learning rate depends
    CHOICE = "choice"  # training is over; validate the last version, which may be the best
    TEST = "test"  # evaluate the final model
    DONE = "done"


class Gradient(Struct):
    """A gradient or pseudo-gradient that the quorum counted.

    Attributes:
        weight: Its weight in the mean, >= 0; usually its number of samples.
        norm2: ‖g‖² before clipping.
        steps: Local steps taken, one block of data each.
        reach: Effective step length of the local steps, else 0.
    """

    work_id: int
    worker: str
    ref: Ref
    samples: float
    weight: float
    loss: float
    norm2: float
    steps: int = 1
    reach: float = 0.0
    scale: float = 1.0  # the loss scale used

    @classmethod
    def from_metrics(cls, work_id: int, worker: str, ref: Ref, metrics: Mapping[str, float], scale: float) -> Gradient:
        """Build a gradient from its work's metrics. `scale` is the loss scale that was requested."""
        sizes = metrics["samples"], metrics.get("weight", metrics["samples"])
        local = int(metrics.get(STEPS, 1)), metrics.get("reach", 0.0)
        return cls(
            work_id, worker, ref, *sizes, metrics["loss"], metrics["norm2"], *local, metrics.get("loss_scale", scale)
        )


class EvaluatedVersion(Struct):
    """A version that was evaluated on all validation data, with its progress in epochs and its metrics."""

    weights: Ref = NONE
    step: int = 0
    epoch: float = 0.0
    metrics: dict[str, float] = {}


class PendingSend(Struct, rename={"delta": "way"}):
    """A pseudo-gradient in transfer, and the blocks of its steps."""

    delta: Gradient
    blocks: list[Span]


class NextRound(Struct, rename={"deltas": "ways"}):
    """With overlap, the round that the workers are computing: one ahead of the round being exchanged."""

    round: int = 0
    open: bool = False  # its quorum is not met yet
    deltas: list[Gradient] = []  # its counted pseudo-gradients, still on their workers
    delivered: Ref = NONE  # the newest weights that its workers were sent


class State(
    Struct,
    rename={
        "weights_changed": "published",
        "phase_requested": "asked_aside",
        "extrapolated": "coasted",
        "requested": "asked",
        "next_round": "ahead",
        "range_test_rates": "knees",
    },
):
    """The state of `SyncTraining`."""

    phase: Phase = Phase.INIT
    weights_changed: bool = False  # new weights since the last ask: look at all idle workers, not only the fresh ones
    step: int = 0  # finished steps
    next_id: int = 0
    phase_requested: bool = False  # this phase's one-off work (init, range tests, aggregate) has been requested
    weights: Ref = NONE
    optimizer: Ref = NONE
    extrapolated: Ref = NONE  # with overlap: the weights after one more outer step with a zero gradient
    previous_weights: Ref = NONE
    previous_mean: Ref = NONE
    average: Ref = NONE  # the EMA or LAWA weights, as of the last step or interval
    kept: list[Ref] = []  # earlier versions for the next LAWA average, oldest first
    averages: int = 0  # LAWA averages so far
    inner: dict[str, Ref] = {}  # worker -> inner optimizer state
    residuals: dict[str, Ref] = {}  # worker -> compression residual of its last counted result
    traffic: Traffic = field(default_factory=Traffic)
    samples: dict[str, int] = {}  # by split
    blocks: Blocks = field(default_factory=lambda: Blocks(1))
    requested: dict[str, None] = {}  # workers asked for a gradient of the newest weights
    gradients: list[Gradient] = []  # counted, in order of work id
    in_time: dict[str, None] = {}  # workers that the last quorum counted
    next_round: NextRound = field(default_factory=NextRound)
    sending: dict[int, PendingSend] = {}  # by the id of the SEND work item
    failures: dict[int, list[str]] = {}  # block -> the worker of each failure on it
    suspects: dict[str, None] = {}  # workers that have not succeeded since their last failure
    losses: dict[int, int] = {}  # block -> number of workers lost while computing it
    range_test_rates: dict[int, float] = {}  # k -> learning rate that a range test found
    exponent: float = 0.0  # exponent p of the learning rate scaling rule
    lr_ratio: float = 0.0  # effective over nominal learning rate, as last measured
    scale: LossScale = field(default_factory=LossScale)
    batches: BatchProgress = field(default_factory=BatchProgress)
    signals: dict[str, float] = {}
    evaluation: Evaluation | None = None
    evaluations: int = 0  # started so far
    evaluating_epoch: float = 0.0  # epoch of the version under evaluation
    newest: EvaluatedVersion = field(default_factory=EvaluatedVersion)
    best: BestVersion = field(default_factory=BestVersion)
    best_version: EvaluatedVersion = field(default_factory=EvaluatedVersion)
    plateau: Plateau = field(default_factory=Plateau)
    final: FinalEvaluation | None = None
    checkpoints: dict[int, Ref] = {}  # step -> weights, oldest first
    checkpointed: int = 0  # checkpoints so far
    stopping: bool = False  # the run was asked to end early
    exchange: Exchange = field(default_factory=Exchange)
    lateness: dict[str, float] = {}  # worker -> moving average of the share of its gradients that were discarded

    @property
    def current(self) -> Ref:
        """The current model: the averaged weights if there are any."""
        return self.average or self.weights

    @property
    def worker_weights(self) -> Ref:
        """The weights sent to workers."""
        return self.extrapolated or self.weights

    @property
    def progress_blocks(self) -> float:
        """Training progress in blocks, discounted for an elastic batch."""
        return self.blocks.used - self.batches.surplus

    def last_block(self, epochs: float) -> int:
        """Return the exclusive end of the blocks that `epochs` epochs use."""
        return self.blocks.count_in_epochs(epochs) + int(self.batches.surplus)

    def due(self, every: Interval, times: int, step: int) -> bool:
        """Return True if a periodic action, done `times` times so far, is due after `step`."""
        if "rounds" in every:
            return step >= (times + 1) * every["rounds"]
        return self.progress_blocks >= self.blocks.count_in_epochs((times + 1) * every["epochs"])

    def refs(self) -> Iterable[Ref]:
        """Return the references that may still be used."""
        refs = {
            self.weights,
            self.optimizer,
            self.extrapolated,
            self.previous_weights,
            self.previous_mean,
            self.average,
            self.best.weights,
        }
        refs.update(self.kept, self.inner.values(), self.residuals.values(), self.checkpoints.values())
        refs.update(gradient.ref for gradient in (*self.gradients, *self.next_round.deltas))
        if self.evaluation is not None:
            refs.update(self.evaluation.refs())
        if self.final is not None:
            refs.update(self.final.refs())
        return refs - {NONE}
