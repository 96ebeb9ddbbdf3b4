"""`median`: the median stopping rule."""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Mapping
from typing import Annotated

from msgspec import Meta, Struct

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Configs, Proposals
from ripieno.orchestrator.search.methods.samplers import SAMPLERS, Propose, Startup
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment, TrialRecord
from ripieno.orchestrator.search.methods.successive_halving_brackets import BUDGET_TOLERANCE


class Member(Struct):
    """A trial's number of finished segments (`turns`), its best score so far and whether it has stopped."""

    turns: int = 0
    best: float = WORST
    stopped: bool = False


class State(Struct):
    """Searcher state.

    Attributes:
        bests: For each comparison point, the best-so-far scores of the trials that reached it, ascending.
        waiting: FIFO queue of trials to continue.
    """

    configs: Configs = []
    members: list[Member] = []
    bests: list[list[float]] = []
    waiting: list[int] = []
    running: int = 0


class Median:
    """Median stopping: a trial stops if its best score is below the median of the trials at the same epoch.

    The comparison happens every `interval` epochs, once `compared` trials (including this one) have reached that point.
    Diverged and failed trials stop and count as the worst.
    Source: Golovin et al. 2017 (Vizier), section 3.2.2, as in Optuna's MedianPruner: best scores, not running means.
    """

    def __init__(
        self,
        scope: Scope,
        interval: Annotated[
            float | None, Meta(gt=0, le=1e6, description="epochs between comparisons. Default: epochs / 10")
        ] = None,
        compared: Annotated[
            int,
            Meta(
                ge=2,
                le=100_000,
                description="minimum number of trials from which the median at an epoch is computed. Until that many "
                "have reached the epoch, no trial is stopped there",
            ),
        ] = 5,
        propose: Propose = "evenly",
        startup: Startup = 10,
    ) -> None:
        self._scope, self._compared, self._model_based = scope, compared, propose not in ("evenly", "sobol")
        self._interval = scope.round_up(scope.epochs / 10 if interval is None else interval)
        self._proposals = Proposals(scope, SAMPLERS[propose](startup))
        self.state = State()

    def next(self) -> Segment | None:
        state = self.state
        if state.waiting:
            trial = state.waiting.pop(0)
        elif (
            proposal := self._proposals.next(state.configs, self._list_history if self._model_based else tuple)
        ) is None:
            return None
        else:
            trial = proposal
            state.members.append(Member())
        member = state.members[trial]
        state.running += 1
        source = Checkpoint(trial, self._end(member.turns)) if member.turns else None
        return Segment(trial, state.configs[trial], self._end(member.turns + 1), source)

    def told(self, trial: int, score: float) -> None:
        state = self.state
        member = state.members[trial]
        member.turns, member.best = member.turns + 1, max(member.best, score)
        state.running -= 1
        if len(state.bests) < member.turns:
            state.bests.append([])
        bests = state.bests[member.turns - 1]
        insort(bests, member.best if score > WORST else WORST)
        below_median = len(bests) >= self._compared and member.best < bests[len(bests) // 2]
        member.stopped = below_median or score == WORST or self._end(member.turns) == self._scope.epochs
        if not member.stopped:
            state.waiting.append(trial)

    def failed(self, trial: int) -> None:
        self.told(trial, WORST)

    def replan(self, sampled: int, added: Mapping[int, Config]) -> int:
        return self._proposals.replan(sampled, added)

    @property
    def epochs(self) -> float:
        """An estimate: about half of the trials stop early, at various points."""
        return 0.6 * self._proposals.trials * self._scope.epochs

    @property
    def finished(self) -> bool:
        state = self.state
        all_started = len(state.configs) == self._proposals.trials
        return all_started and not state.waiting and not state.running

    def needed(self) -> Iterable[Checkpoint]:
        for trial, member in enumerate(self.state.members):
            if not member.stopped and member.turns:
                yield Checkpoint(trial, self._end(member.turns))

    def _end(self, segments: int) -> float:
        """Return the epochs trained after `segments` segments."""
        end = segments * self._interval
        return self._scope.epochs if end > self._scope.epochs * (1 - BUDGET_TOLERANCE) else end

    def _list_history(self) -> list[TrialRecord]:
        state = self.state
        ended = ((member.best if member.stopped else None) for member in state.members)
        return list(map(TrialRecord, state.configs, ended))
