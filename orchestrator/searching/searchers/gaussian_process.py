"""`gp`: Bayesian optimization with a Gaussian process."""

from __future__ import annotations

from ripieno.orchestrator.searching.model_based_sampler import Startup
from ripieno.orchestrator.searching.samplers import make_gp_sampler
from ripieno.orchestrator.searching.searcher_interface import Scope
from ripieno.orchestrator.searching.searcher_without_pruning import FullBudgetSearcher


class Gp(FullBudgetSearcher):
    """Bayesian optimization: samples where a Gaussian process predicts the highest expected improvement."""

    def __init__(self, scope: Scope, startup: Startup = 10) -> None:
        super().__init__(scope, make_gp_sampler(startup))
