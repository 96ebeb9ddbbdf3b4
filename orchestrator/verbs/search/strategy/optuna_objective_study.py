"""The searcher of an Optuna objective, which defines its space as it runs and so samples in its own process."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from heapq import nsmallest
from random import Random

from msgspec import Struct

from ripieno.orchestrator.core.event_and_action_types import Json
from ripieno.orchestrator.searching.objective_function_trial_requests import SECONDS
from ripieno.orchestrator.searching.samplers import BEST
from ripieno.orchestrator.searching.searcher_interface import Checkpoint, Scope, Segment
from ripieno.orchestrator.searching.trial_score import WORST, Mode
from ripieno.orchestrator.verbs.search.strategy.trial_ranking import get_rank_key
from ripieno.orchestrator.verbs.search.strategy.trial_records import Status, Trial

SAMPLERS = {"random": 0, "tpe": 275, "gp": 75, "nsga2": 275}
"""The samplers, with the number of newest trials that each gets beside the best and the running ones."""

STATES = {Status.DONE: "COMPLETE", Status.STOPPED: "PRUNED", Status.RUNNING: "RUNNING"}
"""Optuna's names. Any other status is its FAIL."""


class State(Struct):
    history: list[int]  # ended trials that a sampler may still need
    running: list[int] = []
    started: int = 0


class OptunaStudy:
    """A `Searcher` whose configurations are empty, unless they were queued.

    Args:
        sampler: Its name and options.
        objectives: The additional objectives.
        first: The number of the first new trial.
    """

    def __init__(
        self, scope: Scope, sampler: Mapping[str, Json], mode: Mode, objectives: Mapping[str, Mode], first: int
    ) -> None:
        self._scope, self._sampler, self._mode, self._objectives, self._first = scope, sampler, mode, objectives, first
        self.state = State(list(range(first)))

    def next(self) -> Segment | None:
        state, scope = self.state, self._scope
        if state.started == scope.trials:
            return None
        config = scope.queued[state.started] if state.started < len(scope.queued) else {}
        state.running.append(self._first + state.started)
        state.started += 1
        return Segment(state.running[-1], config, scope.epochs)

    def stop(self) -> None:
        """Start no more trials."""
        self.state.started = self._scope.trials

    def told(self, trial: int, score: float, *others: float) -> None:
        self.state.running.remove(trial)
        self.state.history.append(trial)

    def failed(self, trial: int) -> None:
        self.state.running.remove(trial)

    @property
    def epochs(self) -> float:
        return self._scope.trials * self._scope.epochs

    @property
    def finished(self) -> bool:
        return self.state.started == self._scope.trials and not self.state.running

    def needed(self) -> Iterable[Checkpoint]:
        return ()

    def describe(self, number: int, trials: Mapping[int, Trial], front: Iterable[int]) -> Json:
        """Return the parameter `study` of the work item that starts a trial. Its size is bounded."""
        state, newest = self.state, SAMPLERS[str(self._sampler["name"])]
        ended = [other for other in state.history if trials[other].status in (Status.DONE, Status.STOPPED)]
        best = nsmallest(BEST if newest else 1, ended, key=lambda other: get_rank_key(trials[other]))
        state.history = sorted({*best, *ended[max(0, len(ended) - newest) :], *list(front)[:newest]})
        running = [other for other in state.running if other != number and trials[other].distributions][:newest]
        distributions: dict[str, int] = {}
        described = [[n, *self._describe_trial(trials[n], distributions)] for n in sorted((*state.history, *running))]
        return {
            "sampler": self._sampler,
            "seed": Random(f"{self._scope.seed} draw {number}").getrandbits(32),
            "directions": [f"{mode}imize" for mode in (self._mode, *self._objectives.values())],
            "objectives": list(self._objectives),
            "distributions": list(distributions),
            "trials": described,
        }

    def _describe_trial(self, trial: Trial, distributions: dict[str, int]) -> Sequence[Json]:
        params = {
            name: [trial.config[name], distributions.setdefault(text, len(distributions))]
            for name, text in trial.distributions.items()
        }
        values, known = [], {SECONDS: trial.seconds, **trial.others}
        if trial.score > WORST and trial.status is not Status.RUNNING:
            values = [trial.score if self._mode == "max" else -trial.score, *(known[name] for name in self._objectives)]
        return [STATES[trial.status], values, trial.epochs, params]
