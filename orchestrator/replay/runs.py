"""The runs below a state folder, how they stand, and which is the best."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from orchestrator.replay.status import Run, status_anyhow
from orchestrator.searching.direction import direction_of
from orchestrator.storage.runs import folders_of


def all_runs(state: Path) -> list[Run]:
    """All runs of a state folder, the newest first; none if it is not there. Those that are damaged say so.

    Cost: 1 ms a run.
    """
    return [status_anyhow(folder) for folder in folders_of(state)]


def best_first(runs: Iterable[Run], metric: str) -> list[Run]:
    """Those that have it: of a loss the least first, of all else the greatest.

    metric: such as test_accuracy, or accuracy, of test data before validation data.
    """
    found = [(value, run) for run in runs if (value := _figure(run, metric)) is not None]
    return [run for _, run in sorted(found, key=lambda pair: pair[0], reverse=direction_of(metric) != "min")]


def having(runs: Iterable[Run], wanted: Mapping[str, object]) -> list[Run]:
    """Those of which all of this is so. wanted: by key of the spec, such as train.workers, or by status or name."""
    return [run for run in runs if all(_value(run, key) == value for key, value in wanted.items())]


def _value(run: Run, key: str) -> object:
    """Nothing where there is no such key."""
    if key in ("status", "name"):
        return getattr(run, key)
    value: Any = run.spec
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _figure(run: Run, metric: str) -> float | None:
    named = (run.metrics.get(name) for name in (f"test_{metric}", f"validation_{metric}", metric))
    return next((value for value in named if value is not None), None)
