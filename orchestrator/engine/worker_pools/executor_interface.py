"""The interface for executing a work item in this process."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

from ripieno.orchestrator.engine.core.messages import Failure, Ref, Work
from ripieno.orchestrator.errors import RipienoError

Execute: TypeAlias = Callable[[Work], tuple[Mapping[str, Ref], Mapping[str, float]]]
"""A callable that runs a work item, stores its outputs, and returns their references and its metrics.

It raises WorkFailed to report a failure. Any other exception is a bug and ends the engine.
"""

ONLY_OUTPUTS = "only_outputs"
"""Work parameter with the names of the outputs to store. They all go to the engine, and the others are dropped."""


class MetricsWithReport(dict[str, float]):
    """The metrics of a work item whose result also has a `Result.report`."""

    report = b""


def get_report(metrics: Mapping[str, float]) -> bytes:
    return metrics.report if isinstance(metrics, MetricsWithReport) else b""


class WorkFailed(RipienoError):
    """An attempt at a work item failed. The pool turns this into a failed Result, with the `metrics` so far."""

    def __init__(self, failure: Failure, metrics: Mapping[str, float] | None = None) -> None:
        super().__init__(failure)
        self.failure, self.metrics = failure, metrics or {}

    def __str__(self) -> str:
        return f"{self.failure.cause}: {self.failure.message}"
