"""The assignments that real workers have not answered yet: each worker's queue, and their timeouts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, TypeAlias

from ripieno.orchestrator.engine.core.messages import CONTROL, REDOES, Assignment, Work
from ripieno.orchestrator.engine.core.retry_policy import FIRST_TIMEOUT_FACTOR, MIN_TIMEOUT_S, TIMEOUT_FACTOR

Key: TypeAlias = tuple[int, int]  # work id, attempt

DECAY = 0.999
"""The longest duration of a gradient shrinks by this factor with each result, so that one stall is forgotten."""


class OutstandingAssignments:
    """A timeout starts when its work item reaches the front of its worker's queue, or at once for control work.

    Args:
        now_s: The pool's clock.
        hard_deadline_s: Timeout for work without its own. If None, it is `TIMEOUT_FACTOR` times the longest duration of
            that kind so far, and at least `MIN_TIMEOUT_S`; see also `FIRST_TIMEOUT_FACTOR`.

    Attributes:
        by_key: The assignments.
        since_s: The start time of each, or its submit time if it has not started.
        cancelled: Those that the engine has cancelled.
    """

    def __init__(self, now_s: Callable[[], float], hard_deadline_s: float | None) -> None:
        self._now_s, self._hard_deadline_s = now_s, hard_deadline_s
        self.by_key: dict[Key, Assignment] = {}
        self.since_s: dict[Key, float] = {}
        self.cancelled: set[Key] = set()
        self._queues: defaultdict[str, dict[Key, None]] = defaultdict(dict)  # by worker; the first item is running
        self._due: list[tuple[float, Key]] = []  # heap of deadlines; finished items are removed lazily
        self._unmeasured: set[Key] = set()  # started before any duration of their kind was known
        self._answered: set[Key] = set()
        self._longest_s: dict[str, float] = {}  # by kind of work

    def add(self, assignment: Assignment) -> None:
        work, worker, attempt = assignment
        key = work.id, attempt
        self.by_key[key], self.since_s[key] = assignment, self._now_s()
        if work.counts not in CONTROL:
            self._queues[worker][key] = None
        if work.counts in CONTROL or len(self._queues[worker]) == 1:
            self._start_timeout(key)

    def remove(self, key: Key) -> None:
        """Forget an assignment, if it is known, and start the timeout of its worker's next one."""
        if (assignment := self.by_key.pop(key, None)) is None:
            return
        del self.since_s[key]
        self.cancelled.discard(key)
        self._unmeasured.discard(key)
        self._answered.discard(key)
        if assignment.work.counts in CONTROL:
            return
        queue = self._queues[assignment.worker]
        was_running = next(iter(queue)) == key
        del queue[key]
        if not queue:
            del self._queues[assignment.worker]
        elif was_running:
            self._start_timeout(next(iter(queue)))

    def cancel_timeout(self, key: Key) -> None:
        """Note that an assignment's result has arrived, although it is not handled yet."""
        self._answered.add(key)

    def record_duration(self, kind: str, duration_s: float) -> None:
        self._longest_s[kind] = max(self._longest_s.get(kind, 0.0) * (DECAY if kind == "gradient" else 1), duration_s)

    def list_queued(self, worker: str) -> list[Assignment]:
        """Return a worker's assignments except control work, the running one first."""
        return [self.by_key[key] for key in self._queues.get(worker, ())]

    def find_next_due_s(self) -> float | None:
        """Return the time of the earliest timeout."""
        while self._due and self._due[0][1] not in self.by_key:
            heappop(self._due)
        return self._due[0][0] if self._due else None

    def take_overdue(self) -> list[Assignment]:
        """Return the assignments whose time has run out since the last call. The caller removes them."""
        now_s, overdue = self._now_s(), list[Assignment]()
        while self._due and self._due[0][0] <= now_s:
            _, key = heappop(self._due)
            if key in self._unmeasured and not self._is_long(key, now_s):
                heappush(self._due, (now_s + MIN_TIMEOUT_S, key))
            elif key in self.by_key and key not in self._answered:
                overdue.append(self.by_key[key])
        return overdue

    def _start_timeout(self, key: Key) -> None:
        work, now_s = self.by_key[key].work, self._now_s()
        timeout_s = work.timeout_s or self._hard_deadline_s or self._estimate_timeout_s(work.kind)
        if timeout_s is None:
            self._unmeasured.add(key)
            timeout_s = FIRST_TIMEOUT_FACTOR * MIN_TIMEOUT_S
        self.since_s[key] = now_s
        heappush(self._due, (now_s + timeout_s + self._estimate_redoing_s(work), key))

    def _estimate_redoing_s(self, work: Work) -> float:
        """Return the timeouts of the work items that this one may have to repeat."""
        redone: Any = work.params.get(REDOES)
        if redone is None:
            return 0.0
        kind, count = redone
        timeout_s = self._hard_deadline_s or self._estimate_timeout_s(kind) or FIRST_TIMEOUT_FACTOR * MIN_TIMEOUT_S
        return float(count * timeout_s)

    def _estimate_timeout_s(self, kind: str) -> float | None:
        """Return the adaptive timeout for a kind of work, or None before its first result."""
        longest_s = self._longest_s.get(kind)
        return None if longest_s is None else max(MIN_TIMEOUT_S, TIMEOUT_FACTOR * longest_s)

    def _is_long(self, key: Key, now_s: float) -> bool:
        """Return whether work that started without a known timeout is overdue, judging by later results."""
        kind = self.by_key[key].work.kind
        # One gradient is short enough for a fixed limit, so a hang of all workers in the first step ends too.
        timeout_s = self._estimate_timeout_s(kind) or (MIN_TIMEOUT_S if kind == "gradient" else None)
        return timeout_s is not None and now_s >= self.since_s[key] + FIRST_TIMEOUT_FACTOR * timeout_s
