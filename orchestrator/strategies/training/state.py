"""All that synchronous training remembers between two wakes."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from msgspec import Struct, field

from orchestrator.core.records import NONE, Ref
from orchestrator.strategies.blocks import CLOSE, Blocks, Span
from orchestrator.strategies.evaluation import Evaluation
from orchestrator.strategies.final_figures import FinalFigures
from orchestrator.strategies.traffic import Traffic
from orchestrator.strategies.training.batches import Batches
from orchestrator.strategies.training.best import Best
from orchestrator.strategies.training.exchange_state import Exchange
from orchestrator.strategies.training.loss_scale import LossScale
from orchestrator.strategies.training.plateau import Plateau
from orchestrator.strategies.training.settings import Every, SyncTrainingSettings


class Phase(StrEnum):
    INIT = "init"  # the first weights are being made
    RANGE = "range"  # how the learning rate may follow k is being tested
    GRADIENTS = "gradients"  # workers compute gradients of the newest weights
    SENDING = "sending"  # where exchanges overlap with steps: the ways that the quorum counted travel
    AGGREGATE = "aggregate"  # the quorum is there, the optimizer steps
    EXPORT = "export"  # collective exchange: a member uploads the newest version, which the engine needs
    JUDGEMENT = "judgement"  # the newest version is evaluated, for the next learning rate depends on it
    CHOICE = "choice"  # all is trained; the last version is evaluated, for it may be the best
    TEST = "test"  # the model is evaluated
    DONE = "done"


class Gradient(Struct):
    """One that the quorum counted; weight: >= 0, how much, as a rule its samples. norm2: ‖g‖² before clipping. steps:
    that its worker took, each with a block of data. reach: of local steps, else 0."""

    work_id: int
    worker: str
    ref: Ref
    samples: float
    weight: float
    loss: float
    norm2: float
    steps: int = 1
    reach: float = 0.0
    scale: float = 1.0  # of the loss, that was used


class Judged(Struct):
    """A version that was evaluated on all validation data. epoch: how far training was. metrics: as in `Model`."""

    weights: Ref = NONE
    step: int = 0
    epoch: float = 0.0
    metrics: dict[str, float] = {}


class Sending(Struct):
    """A way that travels, and the blocks of its steps."""

    way: Gradient
    blocks: list[Span]


class Ahead(Struct):
    """Where exchanges overlap with steps, the round that workers are at: one ahead of that which is exchanged."""

    round: int = 0
    open: bool = False  # its quorum is not there yet
    ways: list[Gradient] = []  # that its quorum counted; they are with their workers
    delivered: Ref = NONE  # the newest weights that its workers were sent


class State(Struct):
    """All that `SyncTraining` remembers."""

    phase: Phase = Phase.INIT
    published: bool = False  # new weights since the last ask: look at all idle workers, not only the fresh ones
    step: int = 0  # finished steps
    next_id: int = 0
    asked_aside: bool = False  # the one-off work of this phase (init, range tests, aggregate) is out
    weights: Ref = NONE
    optimizer: Ref = NONE
    coasted: Ref = NONE  # where exchanges overlap with steps: the weights after an outer step more, along zeros
    previous_weights: Ref = NONE
    previous_mean: Ref = NONE
    average: Ref = NONE  # of EMA or LAWA, as of the last step or interval
    kept: list[Ref] = []  # versions that the next LAWA is made of, oldest first
    averages: int = 0  # made so far by LAWA
    inner: dict[str, Ref] = {}  # worker -> what its inner optimizer remembers
    residuals: dict[str, Ref] = {}  # worker -> what compression left unsaid of its last answer that was counted
    traffic: Traffic = field(default_factory=Traffic)
    samples: dict[str, int] = {}  # by split
    blocks: Blocks = field(default_factory=lambda: Blocks(1))
    asked: dict[str, None] = {}  # workers that got a gradient of the newest weights
    gradients: list[Gradient] = []  # counted, in order of work id
    in_time: dict[str, None] = {}  # workers that the last quorum counted
    ahead: Ahead = field(default_factory=Ahead)
    sending: dict[int, Sending] = {}  # by the id of the work that sends it
    failures: dict[int, list[str]] = {}  # block -> workers that failed at it, each time
    suspects: dict[str, None] = {}  # workers that failed and did not succeed since
    losses: dict[int, int] = {}  # block -> workers lost that were at it
    knees: dict[int, float] = {}  # k -> learning rate that a range test found
    exponent: float = 0.0  # p of the learning rate's rule
    scale: LossScale = field(default_factory=LossScale)
    batches: Batches = field(default_factory=Batches)
    signals: dict[str, float] = {}
    evaluation: Evaluation | None = None
    evaluations: int = 0  # started so far
    evaluating_epoch: float = 0.0  # at which the version under evaluation was made
    newest: Judged = field(default_factory=Judged)
    best: Best = field(default_factory=Best)
    best_version: Judged = field(default_factory=Judged)
    plateau: Plateau = field(default_factory=Plateau)
    final: FinalFigures | None = None
    checkpoints: dict[int, Ref] = {}  # step -> weights, oldest first
    checkpointed: int = 0  # so far
    exchange: Exchange = field(default_factory=Exchange)

    @property
    def current(self) -> Ref:
        """The model as it is now: averaged, if it is."""
        return self.average or self.weights

    @property
    def given(self) -> Ref:
        """The weights that workers get."""
        return self.coasted or self.weights

    @property
    def passed(self) -> float:
        """How far training is, in blocks, each as many as it was worth."""
        return self.blocks.used - self.batches.surplus

    def last_block(self, epochs: float) -> int:
        """Before which all are used once so many epochs have passed."""
        return self.blocks.in_epochs(epochs) + int(self.batches.surplus)

    def go_on(self, epoch: float, step: int, settings: SyncTrainingSettings) -> None:
        """As if another training had come so far. What it did at intervals is not done again."""
        self.step, self.batches.worth = step, float(step)
        self.blocks.pass_over(self.blocks.in_epochs(epoch))
        checkpoints, lawa = settings.checkpoints, settings.lawa
        self.evaluations = self._done_before(settings.evaluate_every)
        self.checkpointed = self._done_before(checkpoints.every) if checkpoints and checkpoints.every else 0
        self.averages = self._done_before(lawa.every) if lawa else 0

    def _done_before(self, every: Every) -> int:
        """How often something at this interval has been due."""
        if "rounds" in every:
            return int(self.step // every["rounds"])
        return int(self.passed / self.blocks.per_epoch / every["epochs"] * (1 + CLOSE))

    def due(self, every: Every, times: int, step: int) -> bool:
        """Whether it is time, once `step` is finished, for something that was done so many times before."""
        if "rounds" in every:
            return step >= (times + 1) * every["rounds"]
        return self.passed >= self.blocks.in_epochs((times + 1) * every["epochs"])

    def refs(self) -> Iterable[Ref]:
        """All that may still be used."""
        held = {
            self.weights,
            self.optimizer,
            self.coasted,
            self.previous_weights,
            self.previous_mean,
            self.average,
            self.best.weights,
        }
        held.update(self.kept, self.inner.values(), self.residuals.values(), self.checkpoints.values())
        held.update(gradient.ref for gradient in (*self.gradients, *self.ahead.ways))
        if self.evaluation is not None:
            held.update(self.evaluation.refs())
        if self.final is not None:
            held.update(self.final.refs())
        return held - {NONE}
