"""Quorums: pure rules for how many results close a round.

To add one, write its file, register it in `QUORUMS` and document it. Validation, simulation and the contract suite use
the registry. A quorum's options are its fields, annotated with `Meta`; an option named `k` always means a number of
results that each round must request. Its `needs` attribute lists what it requires besides result timings.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from inspect import signature

from ripieno._shared.plugins import Registry
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.adasync_quorum import AdaSync
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import MIN_RESULTS, Deadline, MinimumResults
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import Dynamic
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Full, Static
from ripieno.orchestrator.train.backup_workers.max_throughput_quorum import Rate
from ripieno.orchestrator.train.backup_workers.original_dynamic_backup_workers import Dbw
from ripieno.orchestrator.train.backup_workers.partial_local_steps import Bell

__all__ = [
    "MIN_RESULTS",
    "QUORUMS",
    "AdaSync",
    "Bell",
    "Dbw",
    "Deadline",
    "Dynamic",
    "First",
    "Full",
    "MinimumResults",
    "Need",
    "Rate",
    "Static",
    "get_needs",
    "make_quorum",
]

QUORUMS: Mapping[str, Callable[..., Quorum]] = Registry(
    "quorums",
    {
        "full": Full,
        "static": Static,
        "dynamic": Dynamic,
        "dbw": Dbw,
        "rate": Rate,
        "adasync": AdaSync,
        "bell": Bell,
        "first": First,
    },
)
"""The quorum classes, by their name in a spec."""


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
