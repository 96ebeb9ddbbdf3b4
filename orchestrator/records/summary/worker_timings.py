"""Per-worker timings, accumulated from event batches. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from ripieno.orchestrator.engine.core.messages import PREPARE, Actions, Assignment, Cause, EventBatch, Result

GRADIENTS = ("gradient", "local_steps")
STOPPED = (Cause.CANCELLED, Cause.TIMEOUT)
"""Failure causes that cut a work item short, so that its time is only a lower bound."""


@dataclass(slots=True)
class Timings:
    """Timings of one run, in seconds.

    Attributes:
        gradients_s: Round trips of gradients, by worker.
        other_work_s: Round trips of other work than setup, by operation.
        stopped_s: Each worker's longest interrupted gradient.
        tails_s: For each round, the time from meeting the quorum to closing.

    Cost: 32 bytes per result.
    """

    gradients_s: dict[str, list[float]] = field(default_factory=dict)
    other_work_s: dict[str, list[float]] = field(default_factory=dict)
    stopped_s: dict[str, float] = field(default_factory=dict)
    tails_s: list[float] = field(default_factory=list)
    _outstanding: dict[int, tuple[Assignment, float]] = field(default_factory=dict)
    _now_s: float = 0.0

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self._now_s = batch.now_s
        for event in batch.events:
            if isinstance(event, Result) and event.work_id in self._outstanding:
                self._record_result(*self._outstanding.pop(event.work_id), event)
        for assignment in actions.submit:
            self._outstanding[assignment.work.id] = (assignment, batch.now_s)
        for times in actions.leased:
            if times.gradients:
                self.gradients_s.setdefault(times.worker, []).append(times.duration_s)
            else:
                self.stopped_s[times.worker] = times.duration_s
        self.tails_s += (closed.closed_s - closed.met_s for closed in actions.closed)

    def unfinished_s(self) -> dict[str, float]:
        """Return the age of each worker's unfinished gradient, if it exceeds all that the worker finished."""
        open_s = dict(self.stopped_s)
        for assignment, dispatched_s in self._outstanding.values():
            if assignment.work.kind in GRADIENTS:
                elapsed_s = self._now_s - dispatched_s
                open_s[assignment.worker] = max(elapsed_s, open_s.get(assignment.worker, 0.0))
        return {
            worker: elapsed_s
            for worker, elapsed_s in open_s.items()
            if elapsed_s > max(self.gradients_s.get(worker, ()), default=0.0)
        }

    def collect_gradient_times(self) -> dict[str, list[float]]:
        """Return each worker's gradient times. An unfinished gradient counts with its elapsed time."""
        times_s = {worker: list(trips_s) for worker, trips_s in self.gradients_s.items()}
        for worker, elapsed_s in self.unfinished_s().items():
            times_s.setdefault(worker, []).append(elapsed_s)
        return dict(sorted(times_s.items()))

    def _record_result(self, assignment: Assignment, dispatched_s: float, result: Result) -> None:
        kind, worker, elapsed_s = assignment.work.kind, result.worker, result.received_s - dispatched_s
        if result.failure is not None:
            if kind in GRADIENTS and result.failure.cause in STOPPED:
                self.stopped_s[worker] = max(elapsed_s, self.stopped_s.get(worker, 0.0))
        elif kind in GRADIENTS:
            self.gradients_s.setdefault(worker, []).append(elapsed_s)
        elif kind != PREPARE:
            self.other_work_s.setdefault(kind, []).append(elapsed_s)
