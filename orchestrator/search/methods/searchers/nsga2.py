"""`nsga2`: a genetic algorithm for multi-objective search."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.samplers import make_nsga2_sampler
from ripieno.orchestrator.search.methods.searcher_interface import Scope


class Nsga2(FullBudgetSearcher):
    """NSGA-II: new trials are offspring of the best trade-offs between several objectives."""

    def __init__(
        self,
        scope: Scope,
        population: Annotated[
            int,
            Meta(
                ge=2,
                le=10_000,
                description="number of trials in the population. The search starts with this many random trials",
            ),
        ] = 20,
    ) -> None:
        super().__init__(scope, make_nsga2_sampler(population))
