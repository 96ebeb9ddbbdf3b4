"""The built-in searchers, one per file. All are pure.

To add one, add a file, a line in `engine/components.py` and a section in the manual; the spec and the contract suite
follow from the registry. Its options are its parameters after the scope, annotated with `Meta`.
"""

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
