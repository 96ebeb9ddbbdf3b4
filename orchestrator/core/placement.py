"""Who is there, what they are doing, and what waits for a free slot."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import NamedTuple

from msgspec import Struct, field

from orchestrator.core.records import ANY, CONTROL, PREPARE, WORKER, Assignment, Joined, Late, Place, Work

PINNED = ""  # the queue of work that names its worker


class Attempt(NamedTuple):
    """At one piece of work: it waits for a slot, or a worker has it."""

    work: Work
    number: int = 1
    worker: str = ANY  # that has it; while it waits, the one that it failed on, if another one shall have it
    failures: tuple[tuple[str, str], ...] = ()  # cause and message of each attempt before
    dispatched_s: float = 0.0  # on the pool's clock


class Placement(Struct):
    """Slots, flights and queues. A wake costs O(what it changes), never O(workers).

    A worker joins, gets ready, and is then opened to work.
    """

    workers: dict[str, Joined] = {}  # all that are connected
    connected: dict[str, int] = {}  # role -> how many of them
    ready: dict[str, set[str]] = field(default_factory=lambda: {WORKER: set()})  # by role
    closed: dict[str, None] = {}  # ready and not yet opened, in the order of getting ready
    absent: set[str] = set()  # of role "worker": were ready once and are not
    free: dict[str, dict[str, int]] = field(default_factory=lambda: {WORKER: {}})  # role -> worker -> slots, if any
    fresh: list[str] = []  # opened, or with a slot more, since the strategy was last asked
    flights: dict[int, Attempt] = {}  # by id of their work
    queues: dict[str, list[Attempt]] = field(default_factory=lambda: {PINNED: []})  # by role, first in, first out

    def join(self, joined: Joined) -> None:
        assert joined.worker not in self.workers, f"{joined.worker} joined twice"
        assert joined.slots >= 1, joined
        self.workers[joined.worker] = joined
        self.connected[joined.role] = self.connected.get(joined.role, 0) + 1
        self.ready.setdefault(joined.role, set())
        self.free.setdefault(joined.role, {})

    def get_ready(self, worker: str) -> None:
        self.ready[self.workers[worker].role].add(worker)
        self.absent.discard(worker)
        self.closed[worker] = None

    def open(self, but: str) -> None:
        """Offers whoever is ready, but for one role."""
        for worker in list(self.closed):
            joined = self.workers[worker]
            if joined.role != but:
                del self.closed[worker]
                self.free[joined.role][worker] = joined.slots
                self.fresh.append(worker)

    def leave(self, worker: str) -> list[Attempt]:
        """Forgets a worker; returns the work pinned to it that never started."""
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
        """Queues work; what is tried again goes before all other that the same worker is to do, or any."""
        place = attempt.work.place
        queue = self.queues.setdefault(PINNED if place.worker else place.role, [])
        if attempt.number > 1:
            alike = (at for at, other in enumerate(queue) if other.work.place.worker == place.worker)
            queue.insert(next(alike, len(queue)), attempt)
        else:
            queue.append(attempt)

    def drop(self, work_ids: Set[int]) -> None:
        """Forgets queued work, but for what is told though it is late. O(queued)."""
        for queue in self.queues.values():
            queue[:] = [one for one in queue if one.work.id not in work_ids or one.work.late is Late.KEEP]

    def place(self, now_s: float) -> Iterator[Assignment]:
        """Gives queued work to free slots, pinned work first, then in order of ask."""
        for role, queue in self.queues.items():
            skipped = 0
            while skipped < len(queue) and (role == PINNED or self.free.get(role)):
                if worker := self._choose(queue[skipped].work.place, queue[skipped].worker):
                    yield self.give(queue.pop(skipped), worker, now_s)
                else:
                    skipped += 1

    def give(self, attempt: Attempt, worker: str, now_s: float) -> Assignment:
        """For one of its slots, if it was opened; preparation and control work take none."""
        work, number, _, failures, _ = attempt
        free = self.free[self.workers[worker].role]
        if work.counts not in CONTROL and (left := free.pop(worker, 0) - 1) > 0:
            free[worker] = left  # behind all others, so that work is spread
        self.flights[work.id] = Attempt(work, number, worker, failures, now_s)
        return Assignment(work, worker, number)

    def land(self, flight: Attempt) -> None:
        """Takes work off a worker and frees its slot."""
        del self.flights[flight.work.id]
        if flight.work.kind != PREPARE and flight.work.counts not in CONTROL:
            free = self.free[self.workers[flight.worker].role]
            free[flight.worker] = free.get(flight.worker, 0) + 1
            self.fresh.append(flight.worker)

    def _choose(self, place: Place, avoid: str) -> str:
        """Who has a slot for it. avoid: if somebody else is there."""
        if place.worker:
            return place.worker if place.worker in self.free[self.workers[place.worker].role] else ANY
        free = self.free[place.role]
        if place.prefer in free and place.prefer != avoid:
            return place.prefer
        alone = len(self.ready[place.role]) == 1
        return next((worker for worker in free if worker != avoid or alone), ANY)
