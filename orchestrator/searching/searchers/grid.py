"""`grid`: every combination of a few values of each parameter, each trained for the whole budget."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count, islice
from math import gcd
from random import Random
from typing import Annotated

from msgspec import Meta

from orchestrator.searching.combinations import combination, combinations
from orchestrator.searching.searcher import Scope, Tried
from orchestrator.searching.space import Config
from orchestrator.searching.whole_budget import WholeBudget

LOOKED_AT = 1_000_000  # combinations, for such as the constraints allow


class Grid(WholeBudget):
    """Every combination of a few values of each parameter.

    Every option of a choice with all that hangs under it, and of each range as many values, evenly.

    Where there are more combinations than trials, these are spread over all of them by the seed.
    """

    def __init__(
        self,
        scope: Scope,
        values: Annotated[int, Meta(ge=1, le=10_000, description="grid points per range, including the endpoints")] = 3,
    ) -> None:
        self._configs = list(islice(_spread(scope, values), scope.trials))
        super().__init__(replace(scope, trials=len(self._configs)), self._combination, learns=False)

    def _combination(self, scope: Scope, trial: int, attempt: int, history: Sequence[Tried]) -> Config:
        """`Draw`; no two are alike."""
        return self._configs[trial]


def _spread(scope: Scope, values: int) -> Iterator[Config]:
    space, size = scope.space, combinations(scope.space.parameters, values)
    random = Random(f"{scope.seed} grid")
    first = random.randrange(size)
    step = next(step for step in count(random.randrange(size) + 1) if gcd(step, size) == 1)
    for number in range(min(size, LOOKED_AT)):
        config = combination(space.parameters, (first + number * step) % size, values)
        if space.allows(config):
            yield config
