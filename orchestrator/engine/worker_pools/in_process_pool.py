"""A pool that executes work items sequentially in this process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from time import monotonic

from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    Assignment,
    Cause,
    Event,
    EventBatch,
    Failure,
    Joined,
    Left,
    Result,
)
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed, get_report

POOL_ENDED = Failure(
    Cause.PREEMPTED, "the run was interrupted during this computation; no action is needed, as the run has resumed"
)


class InlinePool:
    """A pool whose workers (worker-0, …) and aggregator are all this process.

    Each `wait` executes one work item. The pool does not outlive its engine. `clock` must be monotonic.
    """

    def __init__(
        self, workers: int, execute: Execute, clock: Callable[[], float] = monotonic, labels: Mapping[str, str] = {}
    ) -> None:
        self._execute, self._clock = execute, clock
        self._started_s = clock()
        self._queue: deque[Assignment] = deque()
        self._cancelled: set[int] = set()
        joined = (Joined(f"worker-{number}", labels=labels) for number in range(workers))
        self._events: deque[Event] = deque([Joined(f"{AGGREGATOR}-0", role=AGGREGATOR), *joined])

    def submit(self, assignments: Sequence[Assignment]) -> None:
        self._queue.extend(assignments)

    def cancel(self, work_ids: Sequence[int]) -> None:
        self._cancelled.update(work_ids)

    def wait(self, deadline_s: float | None) -> EventBatch:
        if self._events:
            events = tuple(self._events)
            self._events.clear()
            return EventBatch(self._now_s(), events)
        if self._queue:
            result = self._execute_assignment(self._queue.popleft())
            return EventBatch(self._now_s(), (result,))
        assert deadline_s is not None, "nothing will ever happen on this pool"
        # nothing can end the wait early, so jump to the deadline
        self._started_s -= max(0.0, deadline_s - self._now_s())
        return EventBatch(self._now_s(), ())

    def reconcile(
        self, outstanding: Sequence[Assignment], present: Sequence[str], batches_handled: int, now_s: float
    ) -> None:
        self._started_s = self._clock() - now_s
        left = [Left(worker, Cause.PREEMPTED) for worker in present]
        lost = [Result(a.work.id, a.attempt, a.worker, {}, {}, 0.0, now_s, POOL_ENDED) for a in outstanding]
        self._events.extendleft(reversed([*lost, *left]))

    def interrupt(self) -> None:
        """Do nothing, because `wait` never blocks."""

    def close(self) -> None:
        """Do nothing; there are no resources to free."""

    def _execute_assignment(self, assignment: Assignment) -> Result:
        work, worker, attempt = assignment
        started_s = self._now_s()
        if work.id in self._cancelled:
            self._cancelled.discard(work.id)
            failure = Failure(Cause.CANCELLED, "cancelled")
            return Result(work.id, attempt, worker, {}, {}, 0.0, started_s, failure)
        error: Failure | None = None
        try:
            outputs, metrics = self._execute(work)
        except WorkFailed as failed:
            outputs, metrics, error = {}, failed.metrics, failed.failure
        ended_s, report = self._now_s(), get_report(metrics)
        return Result(work.id, attempt, worker, outputs, metrics, ended_s - started_s, ended_s, error, report)

    def _now_s(self) -> float:
        return self._clock() - self._started_s


class DebugPool(InlinePool):
    """The pool of a debug run, whose task also does the engine's own work, such as recording the model's outputs."""

    @property
    def executor(self) -> Execute:
        return self._execute
