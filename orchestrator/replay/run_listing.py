"""Listing, ranking and filtering of the runs in a state folder."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ripieno.orchestrator.replay.run_status import Run, read_status_or_damage
from ripieno.orchestrator.searching.metric_direction import infer_direction
from ripieno.orchestrator.storage.run_lookup import list_run_folders


def list_all_runs(state: Path) -> list[Run]:
    """Return the runs of a state folder, newest first, including damaged ones. A missing folder has none.

    Cost: 1 ms per run.
    """
    return [read_status_or_damage(folder) for folder in list_run_folders(state)]


def rank_runs(runs: Iterable[Run], metric: str) -> list[Run]:
    """Return the runs that have a metric, best first: ascending for a loss, otherwise descending.

    A bare name such as `accuracy` matches the test metric first, then the validation metric.
    """
    found = [(value, run) for run in runs if (value := _get_metric(run, metric)) is not None]
    return [run for _, run in sorted(found, key=lambda pair: pair[0], reverse=infer_direction(metric) != "min")]


def filter_runs(runs: Iterable[Run], conditions: Mapping[str, object]) -> list[Run]:
    """Return the runs that match every condition. Keys are dotted spec keys, `status` or `name`."""
    return [run for run in runs if all(_get_value(run, key) == value for key, value in conditions.items())]


def _get_value(run: Run, key: str) -> object:
    return getattr(run, key) if key in ("status", "name") else get_spec_value(run.spec, key)


def get_spec_value(spec: Mapping[str, Any], key: str) -> object:
    """Look up a dotted key, or return None if it is missing."""
    value: Any = spec
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _get_metric(run: Run, metric: str) -> float | None:
    named = (run.metrics.get(name) for name in (f"test_{metric}", f"validation_{metric}", metric))
    return next((value for value in named if value is not None), None)
