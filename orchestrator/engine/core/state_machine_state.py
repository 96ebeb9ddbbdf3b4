"""The core's state between event batches. The strategy keeps its own in `Strategy.state`."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    Actions,
    Answer,
    Arrivals,
    ClosedRound,
    DecisionRecord,
    Json,
    Retry,
    RoundTrip,
    Work,
    WorkResult,
)
from ripieno.orchestrator.engine.core.retry_policy import FailureTracker
from ripieno.orchestrator.engine.core.worker_slot_assignment import Placement
from ripieno.orchestrator.errors import RunFailed

RECENT_EVENTS = 20  # recent events listed in an error
ROUND_TRIPS = 40  # kept per worker
PARTIAL_DELAYS = 100
TAILS = 9
RETRIES = 32


class Round(Struct, rename={"requested": "asked"}):
    """A round, from its first work request until its quorum is met and its REQUIRED work is done."""

    number: int
    opened_s: float
    waited_for_before: int  # results counted by the previous round
    pending: set[int] = set()  # ids of quorum work neither counted nor given up; emptied when the quorum is met
    required: int = 0  # outstanding REQUIRED and EXCHANGE work items
    counted: list[WorkResult] = []
    requested: set[str] = set()  # workers that got quorum work in this round and have not left since
    decided: DecisionRecord | None = None  # None until decided, and again after a membership change
    deadline_s: float = inf  # deadline of the latest decision
    rung: DecisionRecord | None = None  # the decision that requested partial results
    rung_s: float = 0.0
    interrupted: bool = False  # all workers left during it, so its arrival times are meaningless
    met: ClosedRound | None = None  # None until the quorum is met
    retries: set[int] = set()  # ids of work with the parameter RETRY


class History(Struct):
    """Fixed-length windows of past timings, shown to the quorum."""

    round_trips: dict[str, deque[RoundTrip]] = {}  # by ready worker of role "worker"
    answers_s: list[float] = []  # recent delays from requesting a partial result to receiving it
    rounds: dict[int, tuple[float, Arrivals]] = {}  # round -> opening time and arrivals, oldest first
    tails_s: list[float] = []  # the latest TAILS, see `Evidence`
    met_s: float | None = None  # when the latest quorum was met, until the next round opens
    retries: list[Retry] | None = None  # see `Evidence`
    unpaired: dict[int, tuple[str, float]] = {}  # the one finished computation of recently discarded batches

    def time_discarded(self, key: int, worker: str, duration_s: float, *, is_retry: bool) -> None:
        """Record one of the two computations of a discarded batch, which have the same key and end in any order."""
        if self.retries is None:
            return
        if other := self.unpaired.pop(key, None):
            retry = Retry(*other, worker, duration_s) if is_retry else Retry(worker, duration_s, *other)
            self.retries = [*self.retries, retry][-RETRIES:]
            return
        self.unpaired[key] = worker, duration_s
        if len(self.unpaired) > RETRIES + 4 * len(self.round_trips):
            del self.unpaired[next(iter(self.unpaired))]


class State(
    Struct,
    rename={
        "below_minimum": "short",
        "failure_tracker": "troubles",
        "batches_handled": "wakes",
        "recent_events": "story",
    },
):
    """The core's state. The first four fields are arguments of `Core`."""

    seed: int
    min_workers: int
    expected: int
    patience_s: float
    patience_ends_s: float  # when the run fails for lack of workers; inf while enough are connected
    grace_ends_s: float = inf  # end of the wait for all expected workers; inf while none is ready
    needed: int = 1  # number of workers that must be ready
    excluded: int = 0  # ready workers that the strategy does not use
    below_minimum: bool = True  # fewer than `needed` are ready
    placement: Placement = field(default_factory=Placement)
    history: History = field(default_factory=History)
    failure_tracker: FailureTracker = field(default_factory=FailureTracker)
    rounds: dict[int, Round] = {}
    actions: Actions = field(default_factory=Actions)  # for the current event batch
    due: list[WorkResult] = []  # results not yet passed to the strategy
    batches_handled: int = 0  # event batches handled so far
    now_s: float = 0.0
    repeats: int = 0  # results dropped because their attempt was not outstanding
    decisions: str = ""  # hash of all decisions and assignments so far; a replay must reproduce it
    preparations: int = 0  # PREPARE work items so far
    waited_for: int = 0  # results counted by the latest round that met its quorum
    memory: Json = None  # the latest `Decision.memory`
    stopped_by: str = ""  # the first `EventBatch.stop`
    answers: dict[str, Answer] = {}  # by the ID of the order
    recent_events: list[tuple[Any, ...]] = []  # recent events: (time, *words)

    def find_awaiting_round(self, work: Work) -> Round | None:
        """Return the round whose quorum this work can still count toward, if any."""
        round_ = self.rounds.get(work.round)
        return round_ if round_ is not None and work.id in round_.pending else None

    def log_event(self, *words: object) -> None:
        self.recent_events.append((self.now_s, *words))
        del self.recent_events[:-RECENT_EVENTS]

    def failed(self, reason: str, traceback: str = "") -> RunFailed:
        lines = (f"  {time_s:10.3f} s  {' '.join(map(str, words))}" for time_s, *words in self.recent_events)
        return RunFailed(reason, ("recent events:", *lines), traceback)
