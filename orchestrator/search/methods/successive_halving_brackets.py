"""Rungs of successive halving, and its asynchronous form in one or more brackets, shared by `asha` and `hyperband`.

The rungs are the budgets r, r·η, r·η², … up to the full budget.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from math import sqrt
from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Configs, Proposals, Sampler, sample_uniform
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment, TrialRecord

Eta: TypeAlias = Annotated[
    float,
    Meta(
        ge=1.1,
        le=10_000,
        description="reduction factor of successive halving. At each comparison, the best 1/eta of the trials continue "
        "and train eta times as long",
    ),
]

BUDGET_TOLERANCE = 1e-9  # relative tolerance for rounding in products of budgets


class Rung(Struct):
    """Results at one budget, as (-score, trial) pairs: the best sort first, and ties go to the earlier trial.

    Attributes:
        last: Promotion cutoff. Trials that rank behind it are never promoted.
    """

    order: list[tuple[float, int]] = []  # all trials that reached this rung
    waiting: list[tuple[float, int]] = []  # trials not yet promoted that still may be
    last: tuple[float, int] = (-WORST, -1)


class State(Struct):
    """Searcher state.

    Attributes:
        brackets: Rungs of each bracket, lowest first.
        sizes: Number of trials in each bracket.
        members: Bracket of each trial.
    """

    brackets: list[list[Rung]]
    sizes: list[int]
    configs: Configs = []
    members: list[int] = []
    running: dict[int, tuple[int, float]] = {}  # trial -> (target rung, its segment's `least`)


class Brackets:
    """Promotion-based `Searcher`: a trial pauses at each rung until it ranks among the best there.

    Scans from the second-highest rung down for an unpromoted trial in the top floor(size/η) of its rung. If there is
    none, starts a new trial at the lowest rung of a bracket. Once no more results can reach a rung, its best trial is
    promoted in any case.
    Holds: a promoted trial was the best or in the top floor(size/η) at that moment. Later results may displace it, so
    more than 1/η may be promoted. Trials that diverged, failed or once fell behind the cutoff are never promoted.
    Cost: O(log n) per call plus sampling, and O(√n) to list the needed checkpoints.
    """

    def __init__(
        self, scope: Scope, eta: float, firsts: Sequence[float], shares: Sequence[float], draw: Sampler, startup: int
    ) -> None:
        """Set up the brackets.

        Args:
            firsts: Epochs of each bracket's lowest rung.
            shares: Relative number of trials in each bracket.
            startup: Results that a model-based sampler needs at one budget; with fewer it uses a lower budget.
        """
        self._scope, self._eta, self._shares = scope, eta, shares
        self._budgets = [compute_rung_budgets(first, eta, scope.epochs, scope.round_up) for first in firsts]
        self._proposals, self._model_based, self._startup = Proposals(scope, draw), draw is not sample_uniform, startup
        self._descending = sorted(
            ((bracket, rung) for bracket, budgets in enumerate(self._budgets) for rung in range(len(budgets) - 1)),
            key=lambda item: len(self._budgets[item[0]]) - item[1],
        )
        self.state = State([[Rung() for _ in budgets] for budgets in self._budgets], [0] * len(shares))

    def next(self) -> Segment | None:
        state = self.state
        for bracket, number in self._descending:
            rung = state.brackets[bracket][number]
            if self._can_promote(rung):
                _, trial = rung.waiting.pop(0)
                return self._make_segment(trial, number + 1)
        proposal = self._proposals.next(state.configs, self._list_history if self._model_based else tuple)
        if proposal is None:
            if (place := self._find_stranded_leader()) is None:
                return None
            bracket, number = place
            return self._make_segment(state.brackets[bracket][number].waiting.pop(0)[1], number + 1)
        bracket = min(range(len(self._shares)), key=lambda number: (state.sizes[number] / self._shares[number], number))
        state.sizes[bracket] += 1
        state.members.append(bracket)
        return self._make_segment(proposal, 0)

    def told(self, trial: int, score: float) -> None:
        state, entry = self.state, (-score, trial)
        number, threshold = state.running.pop(trial)
        rung = state.brackets[state.members[trial]][number]
        insort(rung.order, entry)
        if score > WORST and score >= threshold:
            insort(rung.waiting, entry)
        if (promotable := self._count_promotable(len(rung.order))) <= len(rung.order):
            rung.last = rung.order[promotable - 1]
        while rung.waiting and rung.waiting[-1] > rung.last:
            rung.waiting.pop()

    def failed(self, trial: int) -> None:
        self.told(trial, WORST)

    def replan(self, sampled: int, added: Mapping[int, Config]) -> int:
        return self._proposals.replan(sampled, added)

    @property
    def epochs(self) -> float:
        return sum(self._estimate_bracket_epochs(*bracket) for bracket in zip(self._budgets, self._shares, strict=True))

    @property
    def finished(self) -> bool:
        state = self.state
        done = len(state.configs) == self._proposals.trials and not state.running and not self._find_stranded_leader()
        return done and not any(self._can_promote(state.brackets[bracket][rung]) for bracket, rung in self._descending)

    def needed(self) -> Iterable[Checkpoint]:
        state = self.state
        for trial, (rung, _) in state.running.items():
            if rung:
                yield Checkpoint(trial, self._budgets[state.members[trial]][rung - 1])
        if not self.finished:
            for bracket, rung in self._descending:
                waiting = state.brackets[bracket][rung].waiting
                yield from (Checkpoint(trial, self._budgets[bracket][rung]) for _, trial in waiting)

    def _estimate_bracket_epochs(self, budgets: tuple[float, ...], share: float) -> float:
        reached = [round(self._proposals.trials * share / sum(self._shares))]
        for _ in budgets[1:]:
            reached.append(max(self._divide_by_eta(reached[-1]), min(reached[-1], 1)))
        return sum_rung_epochs(budgets, reached)

    def _divide_by_eta(self, size: float) -> int:
        return int(size / self._eta + BUDGET_TOLERANCE)

    def _count_promotable(self, size: int) -> int:
        """Return how many of a rung's best trials may still be promoted.

        At most all trials reach the rung. If results arrive in random order, a trial's rank has a standard deviation of
        √size/2, and this allows four of those.
        """
        return max(1, self._divide_by_eta(min(self._proposals.trials, size + 2 * self._eta * sqrt(size))))

    def _can_promote(self, rung: Rung) -> bool:
        """Return True if the best waiting trial is in the top floor(size/η)."""
        count = self._divide_by_eta(len(rung.order))
        return count > 0 and bool(rung.waiting) and rung.waiting[0] <= rung.order[count - 1]

    def _find_stranded_leader(self) -> tuple[int, int] | None:
        """Return the bracket and the lowest rung whose best trial waits for results that can no longer come."""
        state = self.state
        if len(state.configs) < self._proposals.trials:
            return None
        busy = {state.members[trial] for trial in state.running}
        for bracket, number in reversed(self._descending):
            rung = state.brackets[bracket][number]
            if bracket not in busy and rung.waiting and rung.waiting[0] == rung.order[0]:
                return bracket, number
        return None

    def _list_history(self) -> Sequence[TrialRecord]:
        """Return the results at the largest budget that has enough of them, plus all running trials."""
        state = self.state
        for level in range(1, max(map(len, self._budgets)) + 1):
            scores = dict(self._iter_results(level))
            if len(scores) >= self._startup:
                trials = sorted({*scores, *state.running})
                return [TrialRecord(state.configs[trial], scores.get(trial)) for trial in trials]
        return ()

    def _iter_results(self, level: int) -> Iterator[tuple[int, float]]:
        """Yield (trial, score) at the level-th rung from the top, whose budget is the same in all brackets."""
        for rungs_ in self.state.brackets:
            if level <= len(rungs_):
                yield from ((trial, -negated_score) for negated_score, trial in rungs_[-level].order)

    def _make_segment(self, trial: int, rung: int) -> Segment:
        state = self.state
        threshold = -state.brackets[state.members[trial]][rung].last[0]
        state.running[trial] = rung, threshold
        budgets = self._budgets[state.members[trial]]
        source = Checkpoint(trial, budgets[rung - 1]) if rung else None
        return Segment(trial, state.configs[trial], budgets[rung], source, threshold)


def compute_rung_budgets(
    first: float, eta: float, maximum: float, round_up: Callable[[float], float] = lambda epochs: epochs
) -> tuple[float, ...]:
    """Return budgets in epochs that grow by eta > 1 from min(first, most) > 0. The last is exactly `maximum`.

    Uses multiplication with a tolerance: in floats, log(243) / log(3) is 4.999…, which would lose a rung.
    """
    budgets = []
    budget = first
    while budget < maximum * (1 - BUDGET_TOLERANCE):
        budgets.append(budget)
        budget = first * eta ** len(budgets)
    return tuple(dict.fromkeys(map(round_up, (*budgets, maximum))))


def sum_rung_epochs(budgets: tuple[float, ...], trials: Iterable[int]) -> float:
    """Sum the epochs of all trials, given how many reach each budget. Promoted trials resume from checkpoints."""
    return sum(count * (end - start) for count, (start, end) in zip(trials, pairwise((0.0, *budgets)), strict=False))


def count_survivors(trials: int, eta: float, rung: int) -> int:
    """Return how many of `trials` >= 1 reach rung 0, 1, …: floor(n·η^-rung), at least one."""
    return max(1, int(trials / eta**rung * (1 + BUDGET_TOLERANCE)))
