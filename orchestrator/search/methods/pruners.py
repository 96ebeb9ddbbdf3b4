"""Early stopping of trials that cannot be paused: at each comparison, a trial either continues or stops for good."""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from math import floor, inf
from typing import Protocol

from msgspec import Struct

from ripieno.orchestrator.search.methods.successive_halving_brackets import BUDGET_TOLERANCE, compute_rung_budgets

LAST_RUNG = 1e12  # for trials of unknown length


class Comparisons(Struct):
    """A pruner's state: the ascending scores at each comparison point, and the number of trials in each bracket."""

    scores: dict[int, list[float]] = {}
    sizes: dict[int, int] = {}


class PruningState(Struct):
    """A trial's bracket, the number of comparison points behind it, and its best score at any of them."""

    bracket: int = 0
    passed: int = 0
    best: float | None = None


class Pruner(Protocol):
    """A pure stopping rule. Higher scores are better."""

    state: Comparisons

    def admit(self) -> PruningState:
        """Return the standing of a new trial."""

    def find_next_step(self, pruning: PruningState) -> float:
        """Return the step of the trial's next comparison; inf if there is none."""

    def compare(self, pruning: PruningState, step: float, score: float) -> bool:
        """Record a score at or after that step, update the standing, and return True if the trial continues."""


class HalvingPruner:
    """ASHA's stopping variant: a trial continues if it is in the best 1/η of the trials that have reached its rung.

    While a rung has fewer than η results, only the best continues.
    Source: Li et al. 2020, arXiv:1810.05934, as in Optuna's SuccessiveHalvingPruner.

    Args:
        firsts: The step of each bracket's lowest rung.
        shares: The relative number of trials in each bracket.
        max_step: The length of a trial; may be inf.
    """

    def __init__(self, eta: float, first_rungs: Sequence[float], shares: Sequence[float], max_step: float) -> None:
        self._eta, self._shares = eta, shares
        self._rungs = [[*compute_rung_budgets(first, eta, min(max_step, LAST_RUNG))[:-1], inf] for first in first_rungs]
        self.state = Comparisons()

    def admit(self) -> PruningState:
        sizes = self.state.sizes
        bracket = min(range(len(self._shares)), key=lambda number: sizes.get(number, 0) / self._shares[number])
        sizes[bracket] = sizes.get(bracket, 0) + 1
        return PruningState(bracket)

    def find_next_step(self, pruning: PruningState) -> float:
        return self._rungs[pruning.bracket][pruning.passed] * (1 - BUDGET_TOLERANCE)

    def compare(self, pruning: PruningState, step: float, score: float) -> bool:
        while step >= self.find_next_step(pruning):
            scores = self.state.scores.setdefault(pruning.passed * len(self._shares) + pruning.bracket, [])
            insort(scores, score)
            pruning.passed += 1
            if score < scores[-max(1, int(len(scores) / self._eta + BUDGET_TOLERANCE))]:
                return False
        return True


class MedianPruner:
    """The rule of `searchers.median_stopping.Median`, with `interval` and `max_step` in steps."""

    def __init__(self, interval: float, compared: int, max_step: float) -> None:
        self._interval, self._compared, self._max_step = interval, compared, max_step
        self.state = Comparisons()

    def admit(self) -> PruningState:
        return PruningState()

    def find_next_step(self, pruning: PruningState) -> float:
        step = (pruning.passed + 1) * self._interval
        return step * (1 - BUDGET_TOLERANCE) if step < self._max_step * (1 - BUDGET_TOLERANCE) else inf

    def compare(self, pruning: PruningState, step: float, score: float) -> bool:
        pruning.passed = max(pruning.passed + 1, floor(min(step / self._interval + BUDGET_TOLERANCE, LAST_RUNG)))
        pruning.best = score if pruning.best is None else max(pruning.best, score)
        bests = self.state.scores.setdefault(pruning.passed, [])
        insort(bests, pruning.best)
        return len(bests) < self._compared or pruning.best >= bests[len(bests) // 2]
