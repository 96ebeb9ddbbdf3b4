"""Bayesian optimization: `tpe` with a tree-structured Parzen estimator, and `gp` with a Gaussian process."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.samplers import CANDIDATES, Startup, make_gp_sampler, make_tpe_sampler
from ripieno.orchestrator.search.methods.searcher_interface import Scope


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


class Gp(FullBudgetSearcher):
    """Bayesian optimization: samples where a Gaussian process predicts the highest expected improvement."""

    def __init__(self, scope: Scope, startup: Startup = 10) -> None:
        super().__init__(scope, make_gp_sampler(startup))
