"""The rounds and gradient times that a member reports to the engine, from the records of its steps."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from ripieno.ballots import Gradient
from ripieno.orchestrator.core.event_and_action_types import GradientTimes
from ripieno.orchestrator.strategies.training.lease_messages import RankReport, Report
from ripieno.orchestrator.strategies.training.step_driver import StepRecord

RECORDS_PER_STEP = 16
"""With more gradients per step, several of a worker's share one record, so that the engine's work does not grow."""

TICKS_PER_S = 2**17
"""Times are rounded to a tick, which lets a report compress."""


@dataclass(slots=True)
class _Series:
    """Gradients of one worker that will share a record."""

    last: Gradient
    ended_s: float = 0.0
    count: int = 0
    total_s: float = 0.0


class StepReporter:
    """Adds steps to a report, with times that count from `zero_s`."""

    def __init__(self, report: Report | RankReport, zero_s: float, gradients_per_step: int) -> None:
        self._report = report
        self._zero_s = zero_s
        self._stride = ceil(gradients_per_step / RECORDS_PER_STEP)
        self._open: dict[tuple[str, bool], _Series] = {}  # by worker and lateness

    def add(self, record: StepRecord) -> None:
        zero_s = self._zero_s
        decision = record.decided.decision
        if decision.deadline_s is not None:
            decision = decision._replace(deadline_s=decision.deadline_s - zero_s)
        self._report.decided.append(record.decided._replace(decision=decision))
        closed = record.closed
        opened_s = closed.opened_s - zero_s
        self._report.closed.append(
            closed._replace(opened_s=opened_s, met_s=closed.met_s - zero_s, closed_s=closed.closed_s - zero_s)
        )
        for rank, gradient, voted_s in record.late:
            self._add_gradient(record.members[rank], gradient, voted_s - zero_s, is_late=True)
        for rank, gradient in record.counted:
            self._add_gradient(record.members[rank], gradient, opened_s + gradient.ready_s, is_late=False)

    def flush(self) -> None:
        """Write the records that are not full yet."""
        for worker, is_late in list(self._open):
            self._write(worker, is_late)

    def _add_gradient(self, worker: str, gradient: Gradient, ended_s: float, *, is_late: bool) -> None:
        series = self._open.setdefault((worker, is_late), _Series(gradient))
        series.last = gradient
        series.ended_s = ended_s
        series.count += 1
        series.total_s += gradient.duration_s
        if series.count >= self._stride:
            self._write(worker, is_late)

    def _write(self, worker: str, is_late: bool) -> None:
        series = self._open.pop((worker, is_late))
        last = series.last
        times = GradientTimes(
            worker=worker,
            round=last.step,
            ended_s=_round_time(series.ended_s),
            duration_s=_round_time(last.duration_s),
            is_late=is_late,
            gradients=series.count,
            total_s=_round_time(series.total_s),
            backward_s=_round_time(last.metrics.get("backward_s", 0.0)),
            is_retry=last.is_retry and not is_late,
        )
        self._report.times.append(times)


def _round_time(time_s: float) -> float:
    return round(time_s * TICKS_PER_S) / TICKS_PER_S
