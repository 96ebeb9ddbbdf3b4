"""Base class of searchers without early stopping, which differ only in their sampler."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Configs, Proposals, Sampler
from ripieno.orchestrator.search.methods.samplers import ModelBasedSampler
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment, TrialRecord


class State(Struct):
    """Searcher state. `scores` has None for running trials; `others` holds the scores of additional objectives."""

    configs: Configs = []
    scores: list[float | None] = []
    others: dict[int, tuple[float, ...]] = {}
    running: int = 0


class FullBudgetSearcher:
    """A `Searcher` that trains every trial for the full budget. Diverged and failed trials count as the worst."""

    def __init__(self, scope: Scope, draw: Sampler, *, model_based: bool = True) -> None:
        """Use the sampler `draw`, which receives the history only if `model_based` is set."""
        self._scope, self._model_based = scope, model_based
        self._proposals = Proposals(scope, draw)
        self.state = self._listed = State()
        self._select = draw.select if isinstance(draw, ModelBasedSampler) else lambda history: range(len(history))
        self._needed, self._seen = list[int](), 0  # what the sampler needs of the first `_seen` trials of `_listed`

    def next(self) -> Segment | None:
        """Start the next trial.

        Returns:
            A segment that trains it for all epochs, or None if all trials have started.
        """
        state = self.state
        history = self._list_history if self._model_based else tuple
        if (trial := self._proposals.next(state.configs, history)) is None:
            return None
        state.scores.append(None)
        state.running += 1
        return Segment(trial, state.configs[trial], self._scope.epochs)

    def told(self, trial: int, score: float, *others: float) -> None:
        """Record a running trial's score: the "tell" step of ask-and-tell.

        Args:
            trial: Trial number.
            score: Higher is better. `-sys.float_info.max` means that the trial diverged.
            *others: The scores of `search.objectives`. Only searchers that train every trial in full receive them.
        """
        self.state.scores[trial] = score
        if others:
            self.state.others[trial] = others
        self.state.running -= 1

    def failed(self, trial: int) -> None:
        """Record that a running trial failed. It gets the score `-sys.float_info.max`.

        Args:
            trial: Trial number.
        """
        self.told(trial, WORST)

    def replan(self, sampled: int, added: Mapping[int, Config]) -> int:
        """Change the trials to come, for `ripieno.steer`. It is not called for a plug-in.

        Args:
            sampled: The number of trials that the searcher chooses itself, including those so far.
            added: Further configurations, by trial number.

        Returns:
            `sampled`, or less if there are too few configurations.
        """
        return self._proposals.replan(sampled, added)

    @property
    def epochs(self) -> float:
        """Total epochs over all trials."""
        return self._proposals.trials * self._scope.epochs

    @property
    def finished(self) -> bool:
        """True once all trials have ended."""
        return not self.state.running and len(self.state.configs) == self._proposals.trials

    def needed(self) -> Iterable[Checkpoint]:
        """List the checkpoints to keep.

        Returns:
            Nothing, because every trial starts from scratch.
        """
        return ()

    def _list_history(self) -> list[TrialRecord]:
        state = self.state
        if state is not self._listed:
            self._listed, self._needed, self._seen = state, [], 0
        trials = [*self._needed, *range(self._seen, len(state.configs))]
        history = [TrialRecord(state.configs[n], state.scores[n], state.others.get(n, ())) for n in trials]
        self._needed, self._seen = [trials[index] for index in self._select(history)], len(state.configs)
        return history
