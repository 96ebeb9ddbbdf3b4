"""`random` and `sobol`: random search, the baseline for all other searchers, and quasi-random search."""

from __future__ import annotations

from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import sample_uniform
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.samplers import sample_sobol
from ripieno.orchestrator.search.methods.searcher_interface import Scope


class RandomSearch(FullBudgetSearcher):
    """Random search: uniform samples, each trained for the full budget.

    Args:
        scope: The search space, seed and budget.
    """

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope, sample_uniform, model_based=False)


class Sobol(FullBudgetSearcher):
    """Quasi-random search: a Sobol' sequence covers the space more evenly than random samples."""

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope, sample_sobol, model_based=False)
