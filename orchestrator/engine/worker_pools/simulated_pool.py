"""A deterministic simulated pool on a virtual clock, with seeded latencies and faults for thousands of workers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from math import ceil
from typing import TypeAlias, cast

from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    STOP_AFTER,
    Assignment,
    Cause,
    Counts,
    Event,
    EventBatch,
    Failure,
    Joined,
    Left,
    Result,
)
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, hash_to_uniform

Key: TypeAlias = tuple[int, int]  # work id, attempt

STEP_TOLERANCE = 1e-9  # rounding tolerance, in steps
REDELIVERY_WINDOW = 16  # event batches kept for redelivery; a resumed engine can have missed only the last


@dataclass(frozen=True, slots=True)
class Faults:
    """Injected faults. Probabilities are in [0, 1] and are drawn from the seed for each attempt.

    Attributes:
        crash: Probability that the worker dies during the attempt. It rejoins after `back_s`.
        aggregator_crash: The same for aggregators.
        hang: Probability that the worker never answers.
        lost: Probability that the reply is lost.
        lost_after_s: Delay until a missing reply is reported as TIMEOUT and a hung worker is restarted.
        duplicate: Probability that the reply is delivered twice.
        slow: Probability that the attempt takes `slow_factor` times longer.
        non_finite: Probability that a quorum-counted result has a NaN or infinity.
        non_finite_workers: The workers that `count_non_finite` applies to; all if empty.
        joins: (time, name) of workers that join. A name ends in "-" and the number that `Latency` uses.
        leaves: (time, name) of workers that leave. A join at the same time brings the worker back at once.
    """

    crash: float = 0.0
    aggregator_crash: float = 0.0
    back_s: float = 2.0
    hang: float = 0.0
    lost: float = 0.0
    lost_after_s: float = 10.0
    duplicate: float = 0.0
    slow: float = 0.0
    slow_factor: float = 5.0
    non_finite: float = 0.0
    non_finite_workers: Collection[str] = ()
    joins: Sequence[tuple[float, str]] = ()
    leaves: Sequence[tuple[float, str]] = ()


@dataclass(frozen=True, slots=True)
class Crash:
    """A scheduled worker crash. `hung` is the timed-out attempt for which it is killed, if any."""

    worker: str
    hung: Key | None = None


@dataclass(frozen=True, slots=True)
class Reply:
    """A scheduled reply. If `failure` is set, the work is not executed."""

    assignment: Assignment
    dispatched_s: float
    failure: Failure | None = None


Scheduled: TypeAlias = Reply | Crash | Joined | Left | Result | Callable[[], None]
"""An event, or a function to call at its time."""

LOST = Failure(Cause.TIMEOUT, "no reply")
CANCELLED = Failure(Cause.CANCELLED, "cancelled")
NON_FINITE = Failure(Cause.NON_FINITE, "the result contains NaN or infinity")


class VirtualPool:
    """A discrete-event pool: `wait` advances the clock to the next event. Cost: O(log outstanding) per event.

    Args:
        workers: Number of workers, >= 0, named worker-0, worker-1 and so on.
        execute: Computes a result when it is due. Its virtual duration comes from `latency`.
        aggregators: Number of aggregators, named aggregator-0 and so on. They can fail like workers.
        slots: Work items that each worker runs concurrently.
    """

    def __init__(
        self,
        workers: int,
        execute: Execute,
        *,
        seed: int = 0,
        latency: Latency | None = None,
        faults: Faults | None = None,
        aggregators: int = 1,
        slots: int = 1,
    ) -> None:
        self._execute, self._seed = execute, seed
        self._latency, self._faults = latency or Latency(), faults or Faults()
        self._now_s = 0.0
        self._heap: list[tuple[float, int, Scheduled]] = []
        self._pushed = 0
        self._present: dict[str, Joined] = {}
        self._outstanding: dict[Key, Assignment] = {}
        self._spans_s: dict[Key, tuple[float, float]] = {}  # start and duration of multi-step attempts
        self._hung: set[Key] = set()  # attempts that never answer, even if cancelled
        self._numbers: dict[str, int] = {}
        self._delivered: deque[EventBatch] = deque(maxlen=REDELIVERY_WINDOW)
        self._deliveries = 0
        self._redelivery: deque[EventBatch] = deque()
        for number in range(aggregators):
            self._push(0.0, Joined(f"{AGGREGATOR}-{number}", role=AGGREGATOR))
        for number in range(workers):
            self._push(0.0, Joined(f"worker-{number}", slots))
        for time_s, worker in self._faults.leaves:
            self._push(time_s, Left(worker, Cause.PREEMPTED))
        for time_s, worker in self._faults.joins:
            self._push(time_s, Joined(worker, slots))

    def submit(self, assignments: Sequence[Assignment]) -> None:
        latency, faults, now_s, seed = self._latency, self._faults, self._now_s, self._seed
        for assignment in assignments:
            work, worker, attempt = assignment
            self._outstanding[work.id, attempt] = assignment
            number = self._numbers[worker]
            seconds = latency.seconds(work.kind, number, now_s, hash_to_uniform(seed, work.id, attempt))
            if faults.slow and hash_to_uniform(seed, work.id, attempt, 1) < faults.slow:
                seconds *= faults.slow_factor
            if STOP_AFTER in work.params:
                self._spans_s[work.id, attempt] = now_s, seconds
            crash = faults.crash
            if work.place.role == AGGREGATOR:
                crash = max(crash, faults.aggregator_crash)
            if crash and hash_to_uniform(seed, work.id, attempt, 2) < crash:
                self._push(now_s + seconds * hash_to_uniform(seed, work.id, attempt, 3), Crash(worker))
            elif faults.hang and hash_to_uniform(seed, work.id, attempt, 7) < faults.hang:
                self._hung.add((work.id, attempt))
                self._push(now_s + faults.lost_after_s, Crash(worker, (work.id, attempt)))
            elif faults.lost and hash_to_uniform(seed, work.id, attempt, 4) < faults.lost:
                self._push(now_s + faults.lost_after_s, Reply(assignment, now_s, LOST))
            elif work.timeout_s is not None and seconds > work.timeout_s:
                self._push(now_s + work.timeout_s, Reply(assignment, now_s, LOST))
            elif faults.non_finite and self._draw_non_finite(assignment):
                self._push(now_s + seconds, Reply(assignment, now_s, NON_FINITE))
            else:
                self._push(now_s + seconds, Reply(assignment, now_s))

    def cancel(self, work_ids: Sequence[int]) -> None:
        ids = set(work_ids)
        for key, assignment in self._outstanding.items() if ids else ():
            if key[0] in ids and key not in self._hung:
                self._push(*self._cancel_attempt(key, assignment))

    def _cancel_attempt(self, key: Key, assignment: Assignment) -> tuple[float, Reply]:
        """Return the end time and reply of a cancelled attempt. Multi-step work returns its completed steps."""
        start_s, seconds = self._spans_s.get(key, (self._now_s, 1.0))
        work, steps = assignment.work, cast(int, assignment.work.params.get(STOP_AFTER) or 1)
        done = ceil((self._now_s - start_s) / seconds * steps - STEP_TOLERANCE)
        if done <= 0 or steps == 1:
            return self._now_s, Reply(assignment, self._now_s, CANCELLED)
        part = work._replace(params={**work.params, STOP_AFTER: min(done, steps)})
        return max(self._now_s, start_s + done * seconds / steps), Reply(assignment._replace(work=part), start_s)

    def wait(self, deadline_s: float | None) -> EventBatch:
        batch = self._redelivery.popleft() if self._redelivery else self._take_batch(deadline_s)
        self._delivered.append(batch)
        self._deliveries += 1
        return batch

    def _take_batch(self, deadline_s: float | None) -> EventBatch:
        events: list[Event] = []
        while self._heap and not events:
            if deadline_s is not None and self._heap[0][0] > deadline_s:
                break
            self._now_s = self._heap[0][0]
            while self._heap and self._heap[0][0] == self._now_s:
                self._process_scheduled(heappop(self._heap)[2], events)
        if not events:
            assert deadline_s is not None, "nothing will ever happen on this pool"
            self._now_s = deadline_s
        return EventBatch(self._now_s, tuple(events))

    def reconcile(
        self, outstanding: Sequence[Assignment], present: Sequence[str], batches_handled: int, now_s: float
    ) -> None:
        """Redeliver the events that the resumed engine has not seen, and submit work that the pool never got."""
        if self._deliveries < batches_handled:  # a new pool: outstanding work was lost with the old one
            self._deliveries = batches_handled
            self._start_over(outstanding, present, now_s)
            return
        while self._deliveries > batches_handled:
            self._redelivery.appendleft(self._delivered.pop())
            self._deliveries -= 1
        redelivered = {
            (event.work_id, event.attempt)
            for batch in self._redelivery
            for event in batch.events
            if isinstance(event, Result)
        }
        known = redelivered | self._outstanding.keys()
        self.submit([item for item in outstanding if (item.work.id, item.attempt) not in known])

    def interrupt(self) -> None:
        """Do nothing, because `wait` never blocks."""

    def close(self) -> None:
        """Do nothing; there are no resources to free."""

    def _push(self, time_s: float, due: Scheduled) -> None:
        heappush(self._heap, (time_s, self._pushed, due))
        self._pushed += 1

    def _process_scheduled(self, due: Scheduled, events: list[Event]) -> None:
        if isinstance(due, Reply):
            work, _, attempt = due.assignment
            self._spans_s.pop((work.id, attempt), None)
            if self._outstanding.pop((work.id, attempt), None) is None:
                return  # already ended by a crash, cancellation or timeout
            result = self._answer(due)
            events.append(result)
            if self._faults.duplicate and hash_to_uniform(self._seed, work.id, attempt, 5) < self._faults.duplicate:
                self._push(self._now_s + hash_to_uniform(self._seed, work.id, attempt, 6), result)
        elif isinstance(due, Result):
            events.append(due)
        elif callable(due):
            due()
        elif isinstance(due, Joined):
            if due.worker not in self._present:
                self._present[due.worker] = due
                self._numbers[due.worker] = int(due.worker.rpartition("-")[2])
                events.append(due)
        elif due.worker in self._present:
            hung = due.hung if isinstance(due, Crash) else None
            if hung is not None and hung not in self._outstanding:
                return  # the attempt already failed for another reason
            joined = self._present.pop(due.worker)
            cause = due.cause if isinstance(due, Left) else Cause.TIMEOUT if hung else Cause.LOST_WORKER
            failure = LOST if hung else Failure(cause, f"{due.worker} left")
            for key, assignment in list(self._outstanding.items()):
                if assignment.worker == due.worker:
                    del self._outstanding[key]
                    events.append(self._make_failure(assignment, failure))
            events.append(Left(due.worker, cause))
            if isinstance(due, Crash):
                self._push(self._now_s + self._faults.back_s, joined)

    def _answer(self, due: Reply) -> Result:
        work, worker, attempt = due.assignment
        if due.failure is not None:
            return self._make_failure(due.assignment, due.failure)
        try:
            outputs, metrics = self._execute(work)
        except WorkFailed as error:
            return self._make_failure(due.assignment, error.failure)
        return Result(work.id, attempt, worker, outputs, metrics, self._now_s - due.dispatched_s, self._now_s)

    def _draw_non_finite(self, assignment: Assignment) -> bool:
        work, worker, attempt = assignment
        faults = self._faults
        if work.counts is not Counts.QUORUM or (faults.non_finite_workers and worker not in faults.non_finite_workers):
            return False
        return hash_to_uniform(self._seed, work.id, attempt, 8) < faults.non_finite

    def _make_failure(self, assignment: Assignment, failure: Failure) -> Result:
        return Result(assignment.work.id, assignment.attempt, assignment.worker, {}, {}, 0.0, self._now_s, failure)

    def _start_over(self, outstanding: Sequence[Assignment], present: Sequence[str], now_s: float) -> None:
        self._now_s = now_s
        self._heap = [(max(time_s, now_s), number, due) for time_s, number, due in self._heap]
        heapify(self._heap)
        lost = Failure(
            Cause.PREEMPTED,
            "the run was interrupted during this computation; no action is needed, as the run has resumed",
        )
        failures: list[Event] = [self._make_failure(assignment, lost) for assignment in outstanding]
        failures.extend(Left(worker, Cause.PREEMPTED) for worker in present)
        self._redelivery.append(EventBatch(now_s, tuple(failures)))
