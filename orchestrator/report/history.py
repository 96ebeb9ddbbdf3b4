"""What a run's journal says that is drawn: its figures, and who was at what, wake by wake."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from orchestrator.core.records import CONTROL, WORKER, Actions, Closed, Counts, Joined, Left, Wake
from orchestrator.outcome.attendance import Attendance
from orchestrator.replay.follow import Follower
from orchestrator.replay.recorded_run import read_run
from orchestrator.report.curve import Curve, Point
from orchestrator.report.timeline import Timeline

JUDGED = ("test_", "validation_")
"""How the names of figures begin that say how good a model is."""

ENTROPY = "entropy/"
"""And of those that say how sure a policy is of a decision."""

DRAWN = (*JUDGED, ENTROPY)


@dataclass(slots=True)
class Rounds:
    """Those that closed: how many, how long each took, and how many results each waited for, of how many workers."""

    count: int = 0
    most_present: int = 0
    all_present: int = 0
    all_waited_for: int = 0
    took_ms: Curve = field(default_factory=Curve)
    present: Curve = field(default_factory=Curve)
    waited_for: Curve = field(default_factory=Curve)

    def add(self, closed: Closed) -> None:
        self.count += 1
        self.most_present = max(self.most_present, closed.present)
        self.all_present += closed.present
        self.all_waited_for += closed.wait_for
        self.took_ms.add(Point(closed.closed_s, 1e3 * (closed.closed_s - closed.opened_s)))
        self.present.add(Point(closed.closed_s, closed.present))
        self.waited_for.add(Point(closed.closed_s, closed.wait_for))


@dataclass(slots=True)
class History:
    """curves: of the loss and of all figures that say how good a model is. newest: of each figure.
    there: from joining to leaving, by worker; inf: to the end. Memory: the same for long runs as for short ones."""

    elapsed_s: float = 0.0
    curves: dict[str, Curve] = field(default_factory=dict)
    newest: dict[str, float] = field(default_factory=dict)
    rounds: Rounds = field(default_factory=Rounds)
    timeline: Timeline = field(default_factory=Timeline)
    there: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    _attendance: Attendance = field(default_factory=Attendance)

    def seen(self, wake: Wake, actions: Actions) -> None:
        """As an `Observer`."""
        now_s = self.elapsed_s = wake.now_s
        self.timeline.reach(now_s)
        for event in wake.events:
            if isinstance(event, Joined) and event.role == WORKER:
                self.there.setdefault(event.worker, []).append((now_s, float("inf")))
            elif isinstance(event, Left) and event.worker in self.there:
                joined_s, _ = self.there[event.worker].pop()
                self.there[event.worker].append((joined_s, now_s))
        for answer in self._attendance.answers(wake, actions):
            if answer.worker in self.there and answer.counts not in (Counts.TRANSFER, *CONTROL):
                started_s, is_counted = now_s - answer.round_trip_s, answer.counts is Counts.QUORUM
                self.timeline.add(answer.worker, started_s, now_s, answer.verdict, is_counted=is_counted)
        for row in actions.rows:
            self.newest.update(row.metrics)
            for name, value in row.metrics.items():
                if name == "loss" or name.startswith(DRAWN):
                    self.curves.setdefault(name, Curve()).add(Point(now_s, value))
        for closed in actions.closed:
            self.rounds.add(closed)


def read_whole(folder: Path) -> Follower[History]:
    """A run as far as it is, or until it failed. Raises as `explain.decisions`, and costs the same."""
    follower = Follower(read_run(folder), History)
    follower.read_on()
    return follower
