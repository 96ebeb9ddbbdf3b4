"""`grid`: grid search, with every trial trained for the full budget."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, count, islice
from math import gcd
from random import Random
from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_discretization import count_combinations, get_combination
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import drop_duplicates
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord

MAX_CHECKED = 1_000_000  # maximum number of grid points checked against the constraints


class Grid(FullBudgetSearcher):
    """Grid search over evenly spaced values of each range and all options of each choice.

    Conditional parameters are included. If the grid has more points than there are trials, the seed selects a subset
    that is spread over the whole grid.
    """

    def __init__(
        self,
        scope: Scope,
        values: Annotated[
            int,
            Meta(
                ge=1,
                le=10_000,
                description="number of values to try in each numeric range, including both ends of the range",
            ),
        ] = 3,
    ) -> None:
        points = drop_duplicates(_iterate_grid(scope, values), (*scope.tried, *scope.queued))
        self._remaining = chain(drop_duplicates(scope.queued), points)
        self._configs = list(islice(self._remaining, scope.trials))
        scope = replace(scope, trials=len(self._configs), tried=(), queued=())
        super().__init__(scope, self._get_grid_point, model_based=False)

    def replan(self, sampled: int, added: Mapping[int, Config]) -> int:
        self._configs += islice(self._remaining, max(0, sampled - len(self._configs)))
        return super().replan(min(sampled, len(self._configs)), added)

    def _get_grid_point(self, scope: Scope, trial: int, attempt: int, history: Sequence[TrialRecord]) -> Config:
        """Return the trial's grid point; a `Sampler` without duplicates."""
        return self._configs[trial]


def _iterate_grid(scope: Scope, values: int) -> Iterator[Config]:
    space, size = scope.space, count_combinations(scope.space.parameters, values)
    random = Random(f"{scope.seed} grid")
    first = random.randrange(size)
    step = next(step for step in count(random.randrange(size) + 1) if gcd(step, size) == 1)
    for number in range(min(size, MAX_CHECKED)):
        config = get_combination(space.parameters, (first + number * step) % size, values)
        if space.allows(config):
            yield config
