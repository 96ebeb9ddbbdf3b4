"""A worker's record of its outstanding work items. Pure: no threads, streams or clocks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeAlias

from ripieno.protos import ripieno_pb2 as pb

Key: TypeAlias = tuple[int, int]  # work id, attempt


def get_attempt_key(attempt: pb.Attempt) -> Key:
    return attempt.work_id, attempt.attempt


class ReceivedWork(NamedTuple):
    """A received work item. `generation` identifies its engine; results for an earlier one are dropped."""

    assignment: pb.Assignment
    generation: int


class Ledger:
    """Work item states: pending, taken, answered, sent, and forgotten once the engine acknowledges the result."""

    def __init__(self) -> None:
        self._generation = 0
        self._pending: deque[ReceivedWork] = deque()
        self._taken: dict[Key, ReceivedWork] = {}
        self._unwanted: set[Key] = set()  # taken, then cancelled
        self._control: deque[ReceivedWork] = deque()  # taken control items that wait for inputs
        self._late: set[Key] = set()  # not yet sent; their outputs are no longer wanted
        self._unsent: dict[Key, pb.Result] = {}  # answered; waiting for their outputs to upload
        self._sent: deque[pb.Result] = deque()  # not acknowledged, in the order of the stream
        self._acknowledged = 0  # on this stream

    @property
    def upcoming(self) -> ReceivedWork | None:
        """The oldest pending work item."""
        return self._pending[0] if self._pending else None

    def list_held(self) -> list[pb.Attempt]:
        """Return the attempts that the engine need not assign again."""
        received = [*self._pending, *self._taken.values()]
        results = [*self._sent, *self._unsent.values()]
        return [*(item.assignment.attempt for item in received), *(result.attempt for result in results)]

    def welcome(self, resumed: bool) -> list[pb.Result]:
        """Start a new stream and return the results to resend. Unless `resumed`, forget everything."""
        self._acknowledged = 0
        self._unsent = {get_attempt_key(result.attempt): result for result in self._sent} | self._unsent
        self._sent.clear()
        if not resumed:
            self._generation += 1
            self._pending.clear()
            self._taken.clear()
            self._unwanted.clear()
            self._control.clear()
            self._late.clear()
            self._unsent.clear()
        return list(self._unsent.values())

    def enqueue(self, items: Iterable[pb.Assignment]) -> None:
        """Queue work items. The control items among them count as taken; see `pop_control`."""
        received = [ReceivedWork(item, self._generation) for item in items]
        self._pending.extend(item for item in received if not item.assignment.control)
        control = [item for item in received if item.assignment.control]
        self._taken.update((get_attempt_key(item.assignment.attempt), item) for item in control)
        self._control.extend(control)

    def pop_control(self, is_ready: Callable[[pb.Assignment], bool]) -> Iterator[ReceivedWork]:
        """Yield control items in order, up to the first whose inputs are not there."""
        while self._control and is_ready(self._control[0].assignment):
            yield self._control.popleft()

    def take(self) -> ReceivedWork:
        """Take the oldest pending work item, which must exist."""
        item = self._pending.popleft()
        self._taken[get_attempt_key(item.assignment.attempt)] = item
        return item

    def cancel(self, attempts: Iterable[pb.Attempt]) -> list[ReceivedWork]:
        """Take and return the cancelled items that are still pending; mark those already taken as unwanted."""
        keys = {get_attempt_key(attempt) for attempt in attempts}
        self._unwanted.update(keys & self._taken.keys())
        received = [item for item in self._pending if get_attempt_key(item.assignment.attempt) in keys]
        self._pending = deque(item for item in self._pending if get_attempt_key(item.assignment.attempt) not in keys)
        self._taken.update((get_attempt_key(item.assignment.attempt), item) for item in received)
        return received

    def is_unwanted(self, item: ReceivedWork) -> bool:
        """Return whether the result of a taken work item is no longer needed."""
        key = get_attempt_key(item.assignment.attempt)
        return key in self._unwanted or self._taken.get(key) is not item

    def answer(self, item: ReceivedWork, result: pb.Result) -> bool:
        """Record a result, and return whether it is the first one for an item taken from this engine."""
        key = get_attempt_key(item.assignment.attempt)
        if self._taken.get(key) is not item:
            return False
        del self._taken[key]
        self._unwanted.discard(key)
        self._unsent[key] = result
        return True

    def mark_late(self, attempts: Iterable[pb.Attempt]) -> None:
        """Mark the unsent outputs of these attempts as no longer wanted."""
        open_ = {*self._taken, *self._unsent, *(get_attempt_key(item.assignment.attempt) for item in self._pending)}
        self._late.update(open_.intersection(map(get_attempt_key, attempts)))

    def is_late(self, attempt: pb.Attempt) -> bool:
        return get_attempt_key(attempt) in self._late

    def mark_sent(self, result: pb.Result) -> None:
        """Record that this result is the next one on the stream."""
        del self._unsent[get_attempt_key(result.attempt)]
        self._late.discard(get_attempt_key(result.attempt))
        self._sent.append(result)

    def acknowledge(self, count: int) -> list[pb.Result]:
        """Record that the engine has `count` results of this stream, and return the newly acknowledged ones."""
        acknowledged = [self._sent.popleft() for _ in range(min(count - self._acknowledged, len(self._sent)))]
        self._acknowledged += len(acknowledged)
        return acknowledged
