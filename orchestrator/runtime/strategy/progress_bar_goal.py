"""The target against which a run's progress is measured."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

NODES_FINISHED = "nodes finished"
"""The unit of a command's goal. Views show the script's epochs or steps instead, if it reports them."""

SCRIPT_EPOCHS = "command/finished_epochs"
SCRIPT_TOTAL_EPOCHS = "command/total_epochs"


class Goal(NamedTuple):
    """Progress target of a run.

    Attributes:
        metric: Name of the metric that measures progress.
        total: Its final value, > 0.
        unit: Its unit, such as "epochs".
        next_phase: Description of the phase after the target is reached, or "".
        extra_metrics: Additional metrics to display.
        rounds: True if work items are awaited in rounds. Otherwise each counts on arrival.
        total_metric: The metric that replaces `total`, if only the running code knows it.
    """

    metric: str
    total: float
    unit: str
    next_phase: str = "evaluating the model"
    extra_metrics: tuple[str, ...] = ()
    rounds: bool = True
    total_metric: str = ""

    def update(self, metrics: Mapping[str, float]) -> Goal:
        """Return the goal with the total that these metrics report, if any."""
        return self._replace(total=total) if (total := metrics.get(self.total_metric)) else self

    def total_at(self, done: float) -> float:
        """Return the total, given the progress so far. Without rounds it is an estimate that may be exceeded."""
        return self.total if self.rounds else max(self.total, done)
