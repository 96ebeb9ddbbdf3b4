"""The division of MLflow's metric names between a script's own calls and the values that travel with its gradients.

A name belongs to whichever uses it first, and the other's values get a prefix.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from importlib import import_module

from ripieno.orchestrator.engine.core.messages import MOVED_METRIC
from ripieno.orchestrator.scripts.ranks.step_exchange import LOGGED

TAKEN = "taken."


def reserve_for_script(name: str) -> None:
    """Leave a name to the script, which will log it only after its first steps."""
    _load_owners().setdefault(name, True)


def claim_names(metrics: Mapping[str, float]) -> dict[str, float]:
    """Take the free names of a gradient's logged values. Return marks of the others, for the rank that reports."""
    names = [name.removeprefix(LOGGED) for name in metrics if name.startswith(LOGGED)]
    return {TAKEN + name: 1.0 for name in names if _load_owners().setdefault(name, False)}


def add_moved_metrics(means: Mapping[str, float], counted: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Return a step's means, and those whose names are the script's once more under their names in MLflow."""
    owners = _load_owners()
    owners.update({name: True for name in means if any(TAKEN + name in metrics for metrics in counted)})
    return {**means, **{MOVED_METRIC + name: value for name, value in means.items() if owners.get(name)}}


@cache
def _load_owners() -> dict[str, bool]:
    """Return the table of the hook that sees the script's calls. The command may have removed it from the path."""
    try:
        return getattr(import_module("ripieno_script_mlflow"), "is_script_metric", {})
    except ImportError:
        return {}
