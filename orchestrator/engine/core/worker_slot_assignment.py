"""Connected workers, their running work, and the queues of work that waits for a slot."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import NamedTuple

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    ANY,
    CONTROL,
    PREPARE,
    WORKER,
    Assignment,
    Joined,
    Late,
    Place,
    Work,
)

PINNED = ""  # key of the queue for work pinned to one worker


class Attempt(NamedTuple):
    """One attempt at a work item, queued or running."""

    work: Work
    number: int = 1
    worker: str = ANY  # the worker running it; while queued, the worker to avoid
    failures: tuple[tuple[str, str], ...] = ()  # cause and message of each earlier attempt
    dispatched_s: float = 0.0  # on the pool's clock


class Placement(Struct, rename={"attempts": "flights"}):
    """Slots, running attempts and queues. An event batch costs O(changes), never O(workers).

    A worker joins, becomes ready, and is then opened for work.
    """

    workers: dict[str, Joined] = {}  # connected workers
    connected: dict[str, int] = {}  # role -> number connected
    ready: dict[str, set[str]] = field(default_factory=lambda: {WORKER: set()})  # by role
    closed: dict[str, None] = {}  # ready but not yet opened, in order of becoming ready
    absent: set[str] = set()  # disconnected workers of role "worker" that were ready before
    free: dict[str, dict[str, int]] = field(default_factory=lambda: {WORKER: {}})  # role -> worker -> slots, if any
    fresh: list[str] = []  # opened, or freed a slot, since the last `Strategy.ask`
    attempts: dict[int, Attempt] = {}  # running attempts by work id
    queues: dict[str, list[Attempt]] = field(default_factory=lambda: {PINNED: []})  # by role, first in, first out

    def join(self, joined: Joined) -> None:
        assert joined.worker not in self.workers, f"{joined.worker} joined twice"
        assert joined.slots >= 1, joined
        self.workers[joined.worker] = joined
        self.connected[joined.role] = self.connected.get(joined.role, 0) + 1
        self.ready.setdefault(joined.role, set())
        self.free.setdefault(joined.role, {})

    def mark_ready(self, worker: str) -> None:
        self.ready[self.workers[worker].role].add(worker)
        self.absent.discard(worker)
        self.closed[worker] = None

    def open(self, excluded: str) -> None:
        """Make the slots of all ready workers available, except for the role `excluded`."""
        for worker in list(self.closed):
            joined = self.workers[worker]
            if joined.role != excluded:
                del self.closed[worker]
                self.free[joined.role][worker] = joined.slots
                self.fresh.append(worker)

    def leave(self, worker: str) -> list[Attempt]:
        """Remove a worker and return the queued work pinned to it."""
        role = self.workers.pop(worker).role
        self.connected[role] -= 1
        if role == WORKER and worker in self.ready[role]:
            self.absent.add(worker)
        self.ready[role].discard(worker)
        self.closed.pop(worker, None)
        self.free[role].pop(worker, None)
        pinned = self.queues[PINNED]
        self.queues[PINNED] = [attempt for attempt in pinned if attempt.work.place.worker != worker]
        return [attempt for attempt in pinned if attempt.work.place.worker == worker]

    def put(self, attempt: Attempt) -> None:
        """Queue an attempt. A retry goes ahead of other work with the same placement."""
        place = attempt.work.place
        queue = self.queues.setdefault(PINNED if place.worker else place.role, [])
        if attempt.number > 1:
            same_worker = (index for index, other in enumerate(queue) if other.work.place.worker == place.worker)
            queue.insert(next(same_worker, len(queue)), attempt)
        else:
            queue.append(attempt)

    def drop(self, work_ids: Set[int]) -> None:
        """Remove queued work, except work with `Late.KEEP`. Cost: O(queued)."""
        for queue in self.queues.values():
            queue[:] = [queued for queued in queue if queued.work.id not in work_ids or queued.work.late is Late.KEEP]

    def place(self, now_s: float) -> Iterator[Assignment]:
        """Assign queued work to free slots: pinned work first, then in request order."""
        for role, queue in self.queues.items():
            skipped = 0
            while skipped < len(queue) and (role == PINNED or self.free.get(role)):
                if worker := self._choose(queue[skipped].work.place, queue[skipped].worker):
                    yield self.assign_attempt(queue.pop(skipped), worker, now_s)
                else:
                    skipped += 1

    def assign_attempt(self, attempt: Attempt, worker: str, now_s: float) -> Assignment:
        """Assign an attempt to a worker. It takes a slot unless it is preparation or control work."""
        work, number, _, failures, _ = attempt
        free = self.free[self.workers[worker].role]
        if work.counts not in CONTROL and (left := free.pop(worker, 0) - 1) > 0:
            free[worker] = left  # moves to the end, so that work is spread over workers
        self.attempts[work.id] = Attempt(work, number, worker, failures, now_s)
        return Assignment(work, worker, number)

    def finish_attempt(self, attempt: Attempt) -> None:
        """Remove a finished attempt and free its slot."""
        del self.attempts[attempt.work.id]
        if attempt.work.kind != PREPARE and attempt.work.counts not in CONTROL:
            free = self.free[self.workers[attempt.worker].role]
            free[attempt.worker] = free.get(attempt.worker, 0) + 1
            self.fresh.append(attempt.worker)

    def _choose(self, place: Place, avoid: str) -> str:
        """Return a worker with a free slot, or ANY. `avoid` is used only if it is the only ready worker."""
        if place.worker:
            return place.worker if place.worker in self.free[self.workers[place.worker].role] else ANY
        free = self.free[place.role]
        if place.prefer in free and place.prefer != avoid:
            return place.prefer
        only_worker = len(self.ready[place.role]) == 1
        return next((worker for worker in free if worker != avoid or only_worker), ANY)
