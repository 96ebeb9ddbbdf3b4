"""Draws that go by the results so far: a model of them, a bounded part of the history, and chance by trial."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import nsmallest
from random import Random
from typing import Annotated, TypeAlias

from msgspec import Meta

from orchestrator.searching.front import front_of
from orchestrator.searching.proposals import evenly
from orchestrator.searching.searcher import Scope, Tried
from orchestrator.searching.space import Config, Space

Startup: TypeAlias = Annotated[
    int, Meta(ge=1, le=100_000, description="number of random trials before the sampler's model is used")
]

Suggest: TypeAlias = Callable[[Space, Sequence[Tried], int], Config]
"""What a model of these trials proposes, of which one at least has ended; all chance comes from the seed."""

BEST = 25  # Optuna's TPE calls at most so many trials good


class Learnt:
    """`Draw`: evenly until `startup` trials have ended, then by a model.

    newest: trials that it goes by besides the BEST best and those that are running, so that a draw costs no more
        however long the search is.
    """

    def __init__(self, suggest: Suggest, startup: int, newest: int) -> None:
        self._suggest, self._startup, self._newest = suggest, startup, newest

    def __call__(self, scope: Scope, trial: int, attempt: int, history: Sequence[Tried]) -> Config:
        history = [*scope.known, *history]
        if sum(tried.score is not None for tried in history) < self._startup:
            return evenly(scope, trial, attempt)
        seed = Random(f"{scope.seed} draw {trial}{f' {attempt}' if attempt else ''}").getrandbits(32)
        return self._suggest(scope.space, looked_at(history, self._newest), seed)


def looked_at(history: Sequence[Tried], newest: int) -> Sequence[Tried]:
    """What a draw goes by, in the order of beginning: the best, the newest and those that are running. The best by
    several objectives are all of the Pareto front."""
    ended = [number for number, tried in enumerate(history) if tried.score is not None]
    best = set(nsmallest(BEST, ended, key=lambda number: (-(history[number].score or 0.0), number)))
    best |= front_of({number: (it.score or 0.0, *it.others) for number, it in enumerate(history) if it.others}).keys()
    running = [number for number, tried in enumerate(history) if tried.score is None]
    return [history[number] for number in sorted({*best, *ended[-newest:], *running})]
