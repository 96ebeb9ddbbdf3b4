"""The end of a run's use of its workers, which comes before its plots, its export and its uploads."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeAlias

from ripieno.orchestrator.engine.journal.records import Started

ReportRelease: TypeAlias = Callable[[Started, str], None]
"""A callable that is told a run's outcome so far, once the run's workers have stopped. It may be told again."""


def ignore_release(started: Started, outcome: str) -> None:
    """Do nothing, because no controller keeps books on the run."""


def release_workers(workers: ExitStack, report: ReportRelease, started: Started, outcome: str) -> None:
    """Free the workers' resources in Ray, and only then at the controller, which gives them to the next run."""
    workers.close()
    report(started, outcome)
