"""The built-in searchers, one per file. All are pure.

To add one, add a file, a line in `SEARCHERS` and a section in the manual; the spec and the contract suite follow from
the registry. Its options are its parameters after the scope, annotated with `Meta`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ripieno._shared.plugins import Registry
from ripieno.orchestrator.search.methods.searcher_interface import Searcher
from ripieno.orchestrator.search.methods.searchers.asha_and_hyperband import Asha, Hyperband
from ripieno.orchestrator.search.methods.searchers.bayesian_optimization import Gp, Tpe
from ripieno.orchestrator.search.methods.searchers.cma_es import CmaEs
from ripieno.orchestrator.search.methods.searchers.grid import Grid
from ripieno.orchestrator.search.methods.searchers.median_stopping import Median
from ripieno.orchestrator.search.methods.searchers.nsga2 import Nsga2
from ripieno.orchestrator.search.methods.searchers.population_based_training import Pbt
from ripieno.orchestrator.search.methods.searchers.random import RandomSearch, Sobol
from ripieno.orchestrator.search.methods.searchers.successive_halving import SuccessiveHalving

__all__ = [
    "SEARCHERS",
    "Asha",
    "CmaEs",
    "Gp",
    "Grid",
    "Hyperband",
    "Median",
    "Nsga2",
    "Pbt",
    "RandomSearch",
    "Sobol",
    "SuccessiveHalving",
    "Tpe",
]

SEARCHERS: Mapping[str, Callable[..., Searcher]] = Registry(
    "searchers",
    {
        "random": RandomSearch,
        "sobol": Sobol,
        "grid": Grid,
        "successive_halving": SuccessiveHalving,
        "asha": Asha,
        "hyperband": Hyperband,
        "median": Median,
        "pbt": Pbt,
        "tpe": Tpe,
        "gp": Gp,
        "cma_es": CmaEs,
        "nsga2": Nsga2,
    },
)
"""Searcher factories by spec name. Each takes the scope, then its options as keyword arguments."""
