"""The promotions of ASHA and Hyperband, which follow from the scores. Trials count from the searcher's first."""

from __future__ import annotations

from bisect import bisect_left, insort
from math import sqrt

import msgspec

from ripieno.orchestrator.records.migrations.outcomes.formats import Layout
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldSnapshot
from ripieno.orchestrator.records.migrations.outcomes.task_segments import CLOSE, Pauses
from ripieno.orchestrator.records.migrations.outcomes.trial_table import WORST


class _Rung(msgspec.Struct):
    """The (negated score, trial) of all that have reached a rung, and of those that may go on, up to `last`."""

    order: list[tuple[float, int]] = []
    waiting: list[tuple[float, int]] = []
    last: tuple[float, int] = (-WORST, -1)


class Promotions:
    """The rungs of each bracket.

    Args:
        trials: The number of trials that the searcher begins in all.
    """

    def __init__(self, layout: Layout, start: OldSnapshot, pauses: Pauses, trials: float) -> None:
        self._layout = layout
        self._pauses = pauses
        self._trials = trials
        stored = start.parts[0] if start.parts else {}
        empty = [[_Rung() for _ in budgets] for budgets in pauses.brackets]
        self._brackets = msgspec.convert(stored.get("brackets", []), list[list[_Rung]]) or empty
        # Each running trial's rung and promotion threshold.
        self._running = msgspec.convert(stored.get("running", {}), dict[int, tuple[int, float]], strict=False)
        places = ((bracket, rung) for bracket, rungs in enumerate(empty) for rung in range(len(rungs) - 1))
        self._descending = sorted(places, key=lambda place: len(empty[place[0]]) - place[1])

    def begin(self, trial: int, rung: int = 0) -> tuple[int, float, float]:
        """Send a trial to a rung. Return it with the epochs at which its segment begins and ends."""
        bracket = self._pauses.find_bracket(trial)
        self._running[trial] = rung, -self._brackets[bracket][rung].last[0]
        budgets = [0.0, *self._pauses.brackets[bracket]]
        return trial, budgets[rung], budgets[rung + 1]

    def end(self, trial: int, score: float) -> None:
        """Take the score at the end of a trial's segment, which is WORST if it has diverged or failed."""
        number, needed = self._running.pop(trial)
        rung = self._brackets[self._pauses.find_bracket(trial)][number]
        insort(rung.order, place := (-score, trial))
        if score > WORST and score >= needed:
            insort(rung.waiting, place)
        size, eta = len(rung.order), self._pauses.eta
        promotable = max(1, int(min(self._trials, size + 2 * eta * sqrt(size)) / eta + CLOSE))
        if self._layout.has_rung_cutoff and promotable <= size:
            rung.last = rung.order[promotable - 1]
        while rung.waiting and rung.waiting[-1] > rung.last:
            rung.waiting.pop()

    def promote(self) -> tuple[int, float, float] | None:
        """Begin the segment of the best waiting trial that is in the top 1/eta of its rung, if there is one."""
        for bracket, number in self._descending:
            rung = self._brackets[bracket][number]
            best = int(len(rung.order) / self._pauses.eta + CLOSE)
            if rung.waiting and bisect_left(rung.order, rung.waiting[0]) < best:
                return self.begin(rung.waiting.pop(0)[1], number + 1)
        return None

    def promote_leader(self) -> tuple[int, float, float] | None:
        """Once all trials have begun, begin the segment of a rung's best trial if its bracket is idle."""
        busy = {self._pauses.find_bracket(trial) for trial in self._running}
        for bracket, number in reversed(self._descending) if self._layout.finishes_leader else ():
            rung = self._brackets[bracket][number]
            if bracket not in busy and rung.waiting and rung.waiting[0] == rung.order[0]:
                return self.begin(rung.waiting.pop(0)[1], number + 1)
        return None
