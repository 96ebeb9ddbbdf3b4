"""The rounds and gradient times that a member reports to the engine, from the records of its steps."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from ripieno._shared.ballots import Gradient
from ripieno.orchestrator.engine.core.messages import COST, LOADING, GradientTimes
from ripieno.orchestrator.records.statistics.waiting_causes import RECORDS_PER_STEP, find_step_end, round_time
from ripieno.orchestrator.train.strategy.lease_messages import RankReport, Report
from ripieno.orchestrator.train.strategy.step_driver import StepRecord


@dataclass(slots=True)
class _Series:
    """Gradients of one worker that will share a record."""

    last: Gradient
    ended_s: float = 0.0
    count: int = 0
    total_s: float = 0.0
    backward_s: float = 0.0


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
        parts = [
            (record.members[rank], _measure_busy_s(gradient), gradient.metrics) for rank, gradient in record.counted
        ]
        if (end := find_step_end(parts)) is not None:
            self._report.ends.append(end)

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
        series.backward_s += gradient.metrics.get("backward_s", 0.0)
        if series.count >= self._stride:
            self._write(worker, is_late)

    def _write(self, worker: str, is_late: bool) -> None:
        series = self._open.pop((worker, is_late))
        last = series.last
        times = GradientTimes(
            worker=worker,
            round=last.step,
            ended_s=round_time(series.ended_s),
            duration_s=round_time(last.duration_s),
            is_late=is_late,
            gradients=series.count,
            total_s=round_time(series.total_s),
            backward_s=round_time(last.metrics.get("backward_s", 0.0)),
            is_retry=last.is_retry and not is_late,
            cost=last.metrics.get(COST, 0.0),
            loading_s=round_time(last.metrics.get(LOADING, 0.0)),
            total_backward_s=round_time(series.backward_s),
        )
        self._report.times.append(times)


def _measure_busy_s(gradient: Gradient) -> float:
    """Return a gradient's time from loading to the end of its backward pass. A script may have timed it itself."""
    return gradient.metrics.get("busy_s", gradient.duration_s + gradient.metrics.get("backward_s", 0.0))
