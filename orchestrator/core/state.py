"""All that the core remembers between two wakes; what its strategy does is in the strategy's own `state`."""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Any

from msgspec import Struct, field

from orchestrator.core.failures import Troubles
from orchestrator.core.placement import Placement
from orchestrator.core.records import Actions, Arrivals, Closed, Decided, Json, RoundTrip, Told, Work
from orchestrator.errors import RunFailed

STORY = 20  # events that an error tells of
ROUND_TRIPS = 40  # kept a worker
ANSWERS = 100
TAILS = 9


class Round(Struct):
    """A cohort of work from its first ask until its quorum is met and its REQUIRED work is done."""

    number: int
    opened_s: float
    waited_for_before: int  # by the round that was met last before it opened
    pending: set[int] = set()  # quorum work neither counted nor given up; once the quorum is met none, for it is late
    required: int = 0  # pieces of such work that are not in yet
    counted: list[Told] = []
    asked: set[str] = set()  # workers that were given quorum work of it, and have not left since
    decided: Decided | None = None  # None: not yet, or not since the membership changed
    deadline_s: float = inf  # as last decided
    rung: Decided | None = None  # by this decision; all that is pending was asked for what it has
    rung_s: float = 0.0
    interrupted: bool = False  # everybody was gone while it was open: when its results came says nothing of workers
    met: Closed | None = None  # what will be said of it when it closes; None: it is open


class History(Struct):
    """What the quorum is shown of the past: windows of fixed length."""

    round_trips: dict[str, deque[RoundTrip]] = {}  # of workers of role "worker" that are ready
    answers_s: list[float] = []  # the latest ANSWERS, from being asked for what one has
    rounds: dict[int, tuple[float, Arrivals]] = {}  # that met their quorum: when it opened, what came; oldest first
    tails_s: list[float] | None = None  # the latest TAILS, see `Evidence`; None: this run does not measure them
    met_s: float | None = None  # when the latest quorum was met, until the next round opens


class State(Struct):
    """The first four are what the core was made with, see there."""

    seed: int
    min_workers: int
    expected: int
    patience_s: float
    patience_ends_s: float  # if no more workers come; inf: enough are connected
    grace_ends_s: float = inf  # while nobody is ready
    needed: int = 1  # workers that must be ready, as of the latest wake
    short: bool = True  # fewer are
    placement: Placement = field(default_factory=Placement)
    history: History = field(default_factory=History)
    troubles: Troubles = field(default_factory=Troubles)
    rounds: dict[int, Round] = {}
    actions: Actions = field(default_factory=Actions)  # of the wake under way
    due: list[Told] = []  # in it
    wakes: int = 0  # handled so far
    now_s: float = 0.0
    repeats: int = 0  # results dropped because their attempt was not outstanding
    decisions: str = ""  # hash over all that was decided and given out so far: equal on replay
    preparations: int = 0  # asked so far
    waited_for: int = 0  # by the last round that was met
    memory: Json = None  # the quorum's
    story: list[tuple[Any, ...]] = []  # when, and words

    def awaiting(self, work: Work) -> Round | None:
        """The round whose quorum this work may still count for."""
        round_ = self.rounds.get(work.round)
        return round_ if round_ is not None and work.id in round_.pending else None

    def note(self, *words: object) -> None:
        self.story.append((self.now_s, *words))
        del self.story[:-STORY]

    def failed(self, reason: str, traceback: str = "") -> RunFailed:
        lines = (f"  {at_s:10.3f} s  {' '.join(map(str, words))}" for at_s, *words in self.story)
        return RunFailed(reason, ("the last that happened:", *lines), traceback)
