"""Common logic of model-based samplers: random start-up trials, a bounded history and a seed per trial."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import nsmallest
from random import Random
from typing import Annotated, TypeAlias

from msgspec import Meta

from ripieno.orchestrator.searching.duplicate_trial_avoidance import sample_uniform
from ripieno.orchestrator.searching.search_space import Config, Space
from ripieno.orchestrator.searching.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.searching.trial_score import compute_pareto_front

Startup: TypeAlias = Annotated[
    int,
    Meta(
        ge=1,
        le=100_000,
        description="number of initial trials that are chosen at random, before the sampler starts to use earlier "
        "results",
    ),
]

Suggest: TypeAlias = Callable[[Space, Sequence[TrialRecord], int], Config]
"""Proposes a configuration from a history with at least one finished trial. All randomness comes from the seed."""

BEST = 25  # Optuna's TPE treats at most this many trials as good


class ModelBasedSampler:
    """A `Sampler` that samples uniformly until `startup` trials have finished, then from a model.

    The model sees the `newest` trials, the `BEST` best and the running ones, so the cost of a sample is bounded.
    """

    def __init__(self, suggest: Suggest, startup: int, newest: int) -> None:
        self._suggest, self._startup, self._newest = suggest, startup, newest

    def __call__(self, scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        history = [*scope.known, *history]
        if sum(record.score is not None for record in history) < self._startup:
            return sample_uniform(scope, trial, attempt)
        seed = Random(f"{scope.seed} draw {trial}{f' {attempt}' if attempt else ''}").getrandbits(32)
        return self._suggest(scope.space, truncate_history(history, self._newest), seed)


def truncate_history(history: Sequence[TrialRecord], newest: int) -> Sequence[TrialRecord]:
    """Select the best, newest and running trials, in start order. With several objectives, add the Pareto front."""
    ended = [number for number, record in enumerate(history) if record.score is not None]
    best = set(nsmallest(BEST, ended, key=lambda number: (-(history[number].score or 0.0), number)))
    best |= compute_pareto_front(
        {number: (item.score or 0.0, *item.others) for number, item in enumerate(history) if item.others}
    ).keys()
    running = [number for number, record in enumerate(history) if record.score is None]
    return [history[number] for number in sorted({*best, *ended[-newest:], *running})]
