"""`tpe`: the tree-structured Parzen estimator."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.searching.model_based_sampler import Startup
from ripieno.orchestrator.searching.samplers import CANDIDATES, make_tpe_sampler
from ripieno.orchestrator.searching.searcher_interface import Scope
from ripieno.orchestrator.searching.searcher_without_pruning import FullBudgetSearcher


class Tpe(FullBudgetSearcher):
    """Tree-structured Parzen estimator: samples near good trials and away from the others."""

    def __init__(
        self,
        scope: Scope,
        startup: Startup = 10,
        candidates: Annotated[
            int,
            Meta(
                ge=1,
                le=10_000,
                description="number of configurations that TPE samples and scores in order to choose each new trial",
            ),
        ] = CANDIDATES,
    ) -> None:
        super().__init__(scope, make_tpe_sampler(startup, candidates))
