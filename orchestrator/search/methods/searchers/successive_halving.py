"""`successive_halving`: synchronous successive halving."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct

from ripieno.orchestrator.engine.spaces.trial_score import WORST, rank_trials
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Configs, Proposals, sample_uniform
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment
from ripieno.orchestrator.search.methods.successive_halving_brackets import (
    Eta,
    compute_rung_budgets,
    count_survivors,
    sum_rung_epochs,
)


class State(Struct):
    rung: int = 0
    configs: Configs = []
    waiting: list[int] = []  # promoted to this rung and not yet started, in trial order
    running: list[int] = []
    scores: dict[int, float] = {}  # scores at this rung


class SuccessiveHalving:
    """Synchronous successive halving: the best trials of each rung continue with a larger budget.

    Rung i trains floor(n·η^-i) trials to r·η^i epochs, resuming from their checkpoints; η is eta and r is first. A rung
    waits for all its trials, so stragglers delay it; `asha` does not wait.
    Holds: n = 27, η = 3, r = 1 gives 27, 9, 3, 1 trials at 1, 3, 9, 27 epochs, 81 epochs in total. The search ends when
    the full budget is reached. Diverged and failed trials are never promoted.
    Source: Jamieson, Talwalkar 2016, arXiv:1502.07943. Ours: trials resume, so a rung costs r·(η^i - η^(i-1)) per
        trial.
    """

    def __init__(
        self,
        scope: Scope,
        eta: Eta = 3.0,
        first: Annotated[
            float | None,
            Meta(
                gt=0,
                le=1e6,
                description="number of epochs before trials are first compared. Default: chosen so that one trial "
                "remains when search.epochs is reached",
            ),
        ] = None,
    ) -> None:
        self._eta, self._proposals = eta, Proposals(scope, sample_uniform)
        trials = self._proposals.trials
        if first is None:
            halvings = 0
            while count_survivors(trials, eta, halvings) > 1:
                halvings += 1
            first = scope.epochs / eta**halvings
        self._rungs = compute_rung_budgets(first, eta, scope.epochs, scope.round_up)
        self.state = State()

    def next(self) -> Segment | None:
        state = self.state
        trial = self._proposals.next(state.configs) if state.rung == 0 else next(iter(state.waiting), None)
        if trial is None:
            return None
        if state.rung:
            del state.waiting[0]
        state.running.append(trial)
        return Segment(trial, state.configs[trial], self._rungs[state.rung], self._choose_source(trial))

    def told(self, trial: int, score: float) -> None:
        state = self.state
        state.running.remove(trial)
        state.scores[trial] = score
        if self.finished:
            self._promote_best()

    def failed(self, trial: int) -> None:
        self.told(trial, WORST)

    @property
    def epochs(self) -> float:
        reached = [count_survivors(self._proposals.trials, self._eta, rung) for rung in range(len(self._rungs))]
        return sum_rung_epochs(self._rungs, reached)

    @property
    def finished(self) -> bool:
        state = self.state
        return not state.waiting and not state.running and len(state.configs) == self._proposals.trials

    def needed(self) -> Iterable[Checkpoint]:
        state = self.state
        if self.finished:
            return
        if state.rung:
            yield from (Checkpoint(trial, self._rungs[state.rung - 1]) for trial in (*state.waiting, *state.running))
        healthy = (trial for trial, score in state.scores.items() if score > WORST)
        yield from (Checkpoint(trial, self._rungs[state.rung]) for trial in healthy)

    def _choose_source(self, trial: int) -> Checkpoint | None:
        rung = self.state.rung
        return Checkpoint(trial, self._rungs[rung - 1]) if rung else None

    def _promote_best(self) -> None:
        """Promote the best trials of a completed rung, unless this was the last rung."""
        state = self.state
        if state.rung + 1 == len(self._rungs):
            return
        best = rank_trials(state.scores)[: count_survivors(self._proposals.trials, self._eta, state.rung + 1)]
        state.waiting = sorted(trial for trial in best if state.scores[trial] > WORST)
        state.rung += 1
        state.scores = {}
