"""`nsga2`: new trials are children of those that are the best trade-offs so far."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from orchestrator.searching.draws import nsga2
from orchestrator.searching.searcher import Scope
from orchestrator.searching.whole_budget import WholeBudget


class Nsga2(WholeBudget):
    """Children of the best trials by several objectives.

    See `draws.nsga2`.
    """

    def __init__(
        self,
        scope: Scope,
        population: Annotated[
            int, Meta(ge=2, le=10_000, description="population size, and number of initial random trials")
        ] = 20,
    ) -> None:
        super().__init__(scope, nsga2(population))
