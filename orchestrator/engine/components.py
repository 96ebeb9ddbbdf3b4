"""The registries of quorums and searchers, from which the spec derives its options.

They name the built-in classes as entry points name plug-ins, because the packages that define them import the spec.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from inspect import signature
from typing import TYPE_CHECKING

from ripieno._shared.plugins import Registry
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need

if TYPE_CHECKING:
    from ripieno.orchestrator.search.methods.searcher_interface import Searcher

_QUORUMS = "ripieno.orchestrator.train.backup_workers"
_SEARCHERS = "ripieno.orchestrator.search.methods.searchers"

QUORUMS: Mapping[str, Callable[..., Quorum]] = Registry(
    "quorums",
    {
        "full": f"{_QUORUMS}.fixed_backup_workers:Full",
        "static": f"{_QUORUMS}.fixed_backup_workers:Static",
        "dynamic": f"{_QUORUMS}.dynamic_backup_workers:Dynamic",
        "dbw": f"{_QUORUMS}.original_dynamic_backup_workers:Dbw",
        "rate": f"{_QUORUMS}.max_throughput_quorum:Rate",
        "adasync": f"{_QUORUMS}.adasync_quorum:AdaSync",
        "bell": f"{_QUORUMS}.partial_local_steps:Bell",
        "first": f"{_QUORUMS}.fixed_backup_workers:First",
    },
)
"""The quorum classes, by their name in a spec."""

SEARCHERS: Mapping[str, Callable[..., Searcher]] = Registry(
    "searchers",
    {
        "random": f"{_SEARCHERS}.random:RandomSearch",
        "sobol": f"{_SEARCHERS}.random:Sobol",
        "grid": f"{_SEARCHERS}.grid:Grid",
        "successive_halving": f"{_SEARCHERS}.successive_halving:SuccessiveHalving",
        "asha": f"{_SEARCHERS}.asha_and_hyperband:Asha",
        "hyperband": f"{_SEARCHERS}.asha_and_hyperband:Hyperband",
        "median": f"{_SEARCHERS}.median_stopping:Median",
        "pbt": f"{_SEARCHERS}.population_based_training:Pbt",
        "tpe": f"{_SEARCHERS}.bayesian_optimization:Tpe",
        "gp": f"{_SEARCHERS}.bayesian_optimization:Gp",
        "cma_es": f"{_SEARCHERS}.cma_es:CmaEs",
        "nsga2": f"{_SEARCHERS}.nsga2:Nsga2",
    },
)
"""Searcher factories by spec name. Each takes the scope, then its options as keyword arguments."""


def get_needs(name: str) -> frozenset[Need]:
    """Return what the named quorum requires besides result timings."""
    needs: frozenset[Need] = getattr(QUORUMS[name], "needs", frozenset())
    return needs


def make_quorum(name: str, **options: object) -> Quorum:
    """Create the named quorum with the given options.

    Raises:
        ValueError: The name is unknown, or an option is unknown, missing or invalid.
    """
    if name not in QUORUMS:
        raise ValueError(f"{name!r} is not a quorum; allowed: {', '.join(QUORUMS)}")
    quorum = QUORUMS[name]
    try:
        signature(quorum).bind(**options)
    except TypeError as error:
        known = ", ".join(signature(quorum).parameters) or "none"
        raise ValueError(f"quorum {name!r} with {options}: {error}; its options: {known}") from error
    return quorum(**options)
