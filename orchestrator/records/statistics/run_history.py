"""Chart data accumulated from a run's outcomes in constant memory: metrics, rounds and worker activity."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    HOOK_PREFIXES,
    RANK,
    Actions,
    Cause,
    Counts,
    EventBatch,
    Joined,
    Left,
)
from ripieno.orchestrator.engine.outcomes.outcome_records import EngineStart
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.records.stored_outcomes import OutcomeFollower
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.late_worker_results import Verdict

CELLS = 240
"""Maximum number of cells. After a few seconds, more than half of them are in use."""

FIRST_CELL_S = 2.0**-6

EVALUATION_PREFIXES = ("personal_", "test_", "validation_")
"""Prefixes of evaluation metrics."""

ENTROPY = "entropy/"
"""Prefix of the policy entropy metrics."""

PLOTTED_PREFIXES = (*EVALUATION_PREFIXES, ENTROPY, *HOOK_PREFIXES)

MAX_POINTS = 800
MAX_LOST_RANKS = 50


@dataclass(slots=True)
class LostRank:
    """The loss of a script's rank. `returned_s` is when a step first used its replacement's gradient."""

    worker: str
    cause: Cause
    lost_s: float
    returned_s: float | None = None


@dataclass(slots=True)
class Timeline:
    """Activity of each worker over time.

    Attributes:
        spent_s: Seconds in each cell, by worker and verdict.
        answers: Number of results, by worker and verdict.

    Cost: about 2 µs per result and 6 kB per worker.
    """

    cell_s: float = FIRST_CELL_S
    spent_s: dict[str, dict[Verdict, list[float]]] = field(default_factory=dict)
    answers: dict[str, Counter[Verdict]] = field(default_factory=dict)

    def add(self, worker: str, start_s: float, end_s: float, verdict: Verdict, *, results: int = 1) -> None:
        """Add a work item, after `reach(end_s)`. Only the `results` of quorum work count toward lateness."""
        self.answers.setdefault(worker, Counter())[verdict] += results
        by_verdict = self.spent_s.setdefault(worker, {})
        spent_s = by_verdict.get(verdict) or by_verdict.setdefault(verdict, [0.0] * CELLS)
        for cell, part_s in split_into_cells(max(start_s, 0.0), end_s, self.cell_s):
            spent_s[cell] += part_s

    def get_late_share(self, worker: str) -> float:
        """Return the fraction of the worker's results that were late."""
        answers = self.answers.get(worker, Counter())
        return answers[Verdict.LATE] / (answers.total() or 1)

    def extend_to(self, now_s: float) -> None:
        """Double the cell length until the cells cover `now_s`."""
        while now_s > CELLS * self.cell_s:
            self.cell_s *= 2
            for cells in (cells for by_verdict in self.spent_s.values() for cells in by_verdict.values()):
                joined = [first + other for first, other in zip(cells[::2], cells[1::2], strict=True)]
                cells[:] = joined + [0.0] * (CELLS // 2)


def split_into_cells(start_s: float, end_s: float, cell_s: float) -> Iterator[tuple[int, float]]:
    """Yield (cell, seconds) for each cell that the interval overlaps."""
    for cell in range(int(start_s / cell_s), min(int(end_s / cell_s), CELLS - 1) + 1):
        part_s = min(end_s, (cell + 1) * cell_s) - max(start_s, cell * cell_s)
        if part_s > 0:
            yield cell, part_s


@dataclass(slots=True)
class History:
    """Chart data of one run. Memory does not grow with the length of the run.

    Attributes:
        summary: The run's clock, rounds and latest metrics, which every view reads.
        started_s: Start of the first round, or None before it. The timeline's clock starts there, to omit start-up.
        curves: The loss, evaluation metrics, policy entropies and the hooks' metrics.
        connected: Each worker's (joined, left) intervals. `left` is inf while it is connected.
        lost_ranks: The latest losses of a script's ranks, oldest first.
    """

    summary: Summary = field(default_factory=Summary)
    started_s: float | None = None
    curves: dict[str, Curve] = field(default_factory=dict)
    timeline: Timeline = field(default_factory=Timeline)
    connected: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    lost_ranks: list[LostRank] = field(default_factory=list)

    def observe_start(self, start: EngineStart) -> None:
        self.summary.observe_start(start)

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Process one event batch; see `Observer`."""
        now_s = batch.now_s
        if self.started_s is None and actions.starts_rounds:
            self.started_s = now_s
        timeline_s = 0.0 if self.started_s is None else now_s - self.started_s
        self.timeline.extend_to(timeline_s)
        for event in batch.events:
            if isinstance(event, Joined) and event.computes:
                self.connected.pop(event.node, None)
                self.connected.setdefault(event.worker, []).append((now_s, float("inf")))
            elif isinstance(event, Left) and event.worker in self.connected:
                joined_s, _ = self.connected[event.worker].pop()
                self.connected[event.worker].append((joined_s, now_s))
                if event.worker.startswith(f"{RANK}-") and event.cause is not Cause.PREEMPTED:
                    self.lost_ranks = [*self.lost_ranks, LostRank(event.worker, event.cause, now_s)][-MAX_LOST_RANKS:]
        for answer in self.summary.add(batch, actions):
            if answer.worker in self.connected and answer.counts not in (Counts.TRANSFER, *CONTROL):
                end_s, results = timeline_s - answer.age_s, answer.results * (answer.counts is Counts.QUORUM)
                self.timeline.add(answer.worker, end_s - answer.total_s, end_s, answer.verdict, results=results)
                if results and answer.verdict is Verdict.IN_TIME:
                    self._note_return(answer.worker, now_s - answer.age_s)
        for time_s, row in actions.time_rows(now_s):
            for name, value in row.metrics.items():
                if name == "loss" or name.startswith(PLOTTED_PREFIXES):
                    self.curves.setdefault(name, Curve()).add(Point(time_s, value, row.step))

    def _note_return(self, worker: str, at_s: float) -> None:
        if at_s < self.connected[worker][-1][0]:  # steps are reported late, so this is the lost process's
            return
        for lost in self.lost_ranks:
            if lost.worker == worker and lost.returned_s is None and lost.lost_s < at_s:
                lost.returned_s = at_s


def read_history(folder: Path) -> OutcomeFollower[History]:
    """Read a run's outcomes so far. Raises JournalDamaged. Cost: 50 µs per result."""
    follower = OutcomeFollower(read_run(folder), History)
    follower.read_new_records()
    return follower


class Point(NamedTuple):
    """A metric's value, with its time on the run's clock and its step."""

    at_s: float
    value: float
    step: int = 0


@dataclass(slots=True)
class Curve:
    """A time series that keeps the minimum and maximum of each group of neighbors, so that no peak is lost.

    Groups grow with the run, so at most `MAX_POINTS` points are kept. Cost: 1 µs per point.
    """

    _groups: list[tuple[Point, Point]] = field(default_factory=list)
    _size: int = 1  # points in a full group
    _last_group_size: int = 0

    def add(self, point: Point) -> None:
        """Append a point. Points must arrive in time order."""
        if self._last_group_size < self._size and self._groups:
            lowest, highest = self._groups[-1]
            self._groups[-1] = (
                point if point.value < lowest.value else lowest,
                point if point.value > highest.value else highest,
            )
            self._last_group_size += 1
            return
        if len(self._groups) == MAX_POINTS // 2:
            self._groups = [_merge_groups(*pair) for pair in zip(self._groups[::2], self._groups[1::2], strict=True)]
            self._size *= 2
        self._groups.append((point, point))
        self._last_group_size = 1

    def __bool__(self) -> bool:
        return bool(self._groups)

    @property
    def points(self) -> Sequence[Point]:
        """The kept points in time order."""
        return [point for group in self._groups for point in sorted(set(group))]


def _merge_groups(first: tuple[Point, Point], other: tuple[Point, Point]) -> tuple[Point, Point]:
    return min(first[0], other[0], key=_get_value), max(first[1], other[1], key=_get_value)


def _get_value(point: Point) -> float:
    return point.value
