"""What a worker owes its engine: pure bookkeeping, without threads, streams or clocks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeAlias

from protos import ripieno_pb2 as pb

Key: TypeAlias = tuple[int, int]  # work id, attempt


def key_of(attempt: pb.Attempt) -> Key:
    return attempt.work_id, attempt.attempt


class Given(NamedTuple):
    """Work to be answered. era: which engine gave it; answers to an earlier one's are dropped."""

    assignment: pb.Assignment
    era: int


class Ledger:
    """Work is pending, then taken, then answered, then sent, and forgotten when the engine has acknowledged it."""

    def __init__(self) -> None:
        self._era = 0
        self._pending: deque[Given] = deque()
        self._taken: dict[Key, Given] = {}
        self._unwanted: set[Key] = set()  # of those: cancelled too late to be left undone
        self._control: deque[Given] = deque()  # of those: control items that wait for inputs
        self._late: set[Key] = set()  # not yet sent, and nobody wants their outputs
        self._unsent: dict[Key, pb.Result] = {}  # answered; their outputs go first
        self._sent: deque[pb.Result] = deque()  # not acknowledged, in the order of the stream
        self._acknowledged = 0  # on this stream

    @property
    def upcoming(self) -> Given | None:
        """The oldest pending work."""
        return self._pending[0] if self._pending else None

    def held(self) -> list[pb.Attempt]:
        """All that an engine need not give again."""
        given = [*self._pending, *self._taken.values()]
        results = [*self._sent, *self._unsent.values()]
        return [*(item.assignment.attempt for item in given), *(result.attempt for result in results)]

    def welcome(self, resumed: bool) -> list[pb.Result]:
        """A new stream has begun: the results to be sent again on it. Not resumed: all is forgotten, a new era."""
        self._acknowledged = 0
        self._unsent = {key_of(result.attempt): result for result in self._sent} | self._unsent
        self._sent.clear()
        if not resumed:
            self._era += 1
            self._pending.clear()
            self._taken.clear()
            self._unwanted.clear()
            self._control.clear()
            self._late.clear()
            self._unsent.clear()
        return list(self._unsent.values())

    def give(self, items: Iterable[pb.Assignment]) -> None:
        """Queue work items. The control items among them count as taken; see `pop_control`."""
        given = [Given(item, self._era) for item in items]
        self._pending.extend(item for item in given if not item.assignment.control)
        control = [item for item in given if item.assignment.control]
        self._taken.update((key_of(item.assignment.attempt), item) for item in control)
        self._control.extend(control)

    def pop_control(self, is_ready: Callable[[pb.Assignment], bool]) -> Iterator[Given]:
        """Yield control items in order, up to the first whose inputs are not there."""
        while self._control and is_ready(self._control[0].assignment):
            yield self._control.popleft()

    def take(self) -> Given:
        """The oldest pending work; there must be some."""
        given = self._pending.popleft()
        self._taken[key_of(given.assignment.attempt)] = given
        return given

    def cancel(self, attempts: Iterable[pb.Attempt]) -> list[Given]:
        """Takes those that are still pending, to be answered with what cancelled work gets; others are unwanted."""
        keys = {key_of(attempt) for attempt in attempts}
        self._unwanted.update(keys & self._taken.keys())
        given = [item for item in self._pending if key_of(item.assignment.attempt) in keys]
        self._pending = deque(item for item in self._pending if key_of(item.assignment.attempt) not in keys)
        self._taken.update((key_of(item.assignment.attempt), item) for item in given)
        return given

    def unwanted(self, given: Given) -> bool:
        """Whether nobody waits for this work, which was taken, any more."""
        key = key_of(given.assignment.attempt)
        return key in self._unwanted or self._taken.get(key) is not given

    def answer(self, given: Given, result: pb.Result) -> bool:
        """Whether this answer is owed: once for each work taken in this era."""
        key = key_of(given.assignment.attempt)
        if self._taken.get(key) is not given:
            return False
        del self._taken[key]
        self._unwanted.discard(key)
        self._unsent[key] = result
        return True

    def mark_late(self, attempts: Iterable[pb.Attempt]) -> None:
        """Nobody wants the outputs of these, as far as they are not sent yet."""
        open_ = {*self._taken, *self._unsent, *(key_of(item.assignment.attempt) for item in self._pending)}
        self._late.update(open_.intersection(map(key_of, attempts)))

    def is_late(self, attempt: pb.Attempt) -> bool:
        return key_of(attempt) in self._late

    def mark_sent(self, result: pb.Result) -> None:
        """This answer is the next result on the stream."""
        del self._unsent[key_of(result.attempt)]
        self._late.discard(key_of(result.attempt))
        self._sent.append(result)

    def acknowledge(self, count: int) -> list[pb.Result]:
        """The engine has this many of the results sent on this stream; returns those that it was not known to have."""
        news = [self._sent.popleft() for _ in range(min(count - self._acknowledged, len(self._sent)))]
        self._acknowledged += len(news)
        return news
