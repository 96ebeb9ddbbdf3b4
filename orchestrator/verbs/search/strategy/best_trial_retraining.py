"""Retraining of a search's best configurations from scratch on several seeds, ranked by mean score."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct, field

from ripieno.orchestrator.core.event_and_action_types import NONE, Json, Ref, Work, WorkResult
from ripieno.orchestrator.searching.search_space import Config
from ripieno.orchestrator.searching.trial_score import WORST, rank_trials
from ripieno.orchestrator.verbs.search.strategy.checkpointed_trial_training import (
    SegmentQueue,
    TrainingSegment,
    TrialPlan,
)


class Run(Struct):
    """One retraining of a candidate. `score` is None until it ends, and WORST if it diverged or failed."""

    candidate: int
    weights: Ref = NONE
    score: float | None = None


class RankedCandidate(NamedTuple):
    """A candidate with its mean score and its best run's weights; WORST and NONE if any of its runs diverged."""

    candidate: int
    config: Config
    score: float
    weights: Ref


class Confirmation(Struct):
    """The retraining runs, `seeds` per candidate, driven by a search strategy.

    All candidates use the same seeds, which determine initial weights, data order and RNG state. With no candidates it
    is complete from the start.
    """

    configs: list[dict[str, Json]] = []  # one per candidate
    runs: list[Run] = []
    chains: SegmentQueue = field(default_factory=SegmentQueue)

    @classmethod
    def create(
        cls, configs: Sequence[Config], seeds: int, epochs: float, number: int, start: Ref = NONE
    ) -> Confirmation:
        """Queue the retraining runs.

        Args:
            configs: The candidates, most promising first.
            number: The `TrainingSegment.number` of the first seed, distinct from those of the trials. Retraining also
                does not reuse the trials' initial weights.
            start: Initial weights for all runs, if given.
        """
        confirmation = cls([dict(config) for config in configs])
        for candidate, config in enumerate(confirmation.configs):
            for seed in range(seeds):
                confirmation.chains.begin(
                    TrainingSegment(len(confirmation.runs), number + seed, config, epochs, 0.0, start, first=1 + seed)
                )
                confirmation.runs.append(Run(candidate))
        return confirmation

    def ask(self, work_id: int, plan: TrialPlan) -> Work | None:
        """Return the next work item, or None if none is ready."""
        return self.chains.ask(work_id, plan) if self.chains.ready else None

    def tell(self, completed: WorkResult, plan: TrialPlan) -> TrainingSegment:
        """Record the result of a work item and return its chain."""
        chain = self.chains.tell(completed)
        if chain.is_finished:
            run = self.runs[chain.key]
            run.weights, run.score = chain.weights, plan.score(plan.value(completed))
        return chain

    @property
    def num_finished(self) -> int:
        """The number of finished runs."""
        return sum(run.score is not None for run in self.runs)

    @property
    def complete(self) -> bool:
        return self.num_finished == len(self.runs)

    def ranking(self) -> list[RankedCandidate]:
        """Return all candidates by descending mean score. Ties go to the more promising one."""
        candidates = {number: self._score_candidate(number) for number in range(len(self.configs))}
        order = rank_trials({number: candidate.score for number, candidate in candidates.items()})
        return [candidates[number] for number in order]

    def list_live_refs(self) -> Iterator[Ref]:
        yield from self.chains.list_live_refs()
        yield from (run.weights for run in self.runs if run.weights)

    def _score_candidate(self, candidate: int) -> RankedCandidate:
        runs = [run for run in self.runs if run.candidate == candidate]
        scores = [WORST if run.score is None else run.score for run in runs]
        if WORST in scores:
            return RankedCandidate(candidate, self.configs[candidate], WORST, NONE)
        best = runs[scores.index(max(scores))]
        return RankedCandidate(candidate, self.configs[candidate], sum(scores) / len(scores), best.weights)
