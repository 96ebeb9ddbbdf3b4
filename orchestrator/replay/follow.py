"""A run followed by its journal while it goes on: read on from where it was, as often as one likes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Generic, TypeVar

from orchestrator.core.protocols import Observer
from orchestrator.core.records import Actions, Result, Row, Wake
from orchestrator.errors import RunFailed
from orchestrator.journal.records import Ended, Record, Resumed
from orchestrator.replay.recorded_run import RecordedRun
from orchestrator.replay.replay import handled
from orchestrator.verbs import verb_of
from orchestrator.verbs.core_of import core_of

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T", bound=Observer)


class Follower(Generic[T]):
    """Hands a run's wakes to the same core again, and what came of them to `observer`.

    A wake at which the run failed does not last once somebody goes on with it, see `replay.lasting`: then all is read
    anew without it, and `observer` is another one.
    The journal of the first release cannot be fed to this core: `observer` sees its wakes and their training losses.
    Raises JournalDamaged; DecidesOtherwise, from `read_on`.
    """

    observer: T
    _records: Iterator[Record] | None  # that were begun to be read

    def __init__(self, run: RecordedRun, observe: Callable[[], T]) -> None:
        self._run, self._observe = run, observe
        self._replays = not run.journal.is_of_first_release()
        self._undone = set[int]()  # positions of wakes
        self._begin()

    def read_on(self, for_s: float = inf) -> bool:
        """Takes in what the journal has got since, for about so long at most; returns whether that was all.

        Cost: 30 µs a result, and each decision over again; besides, some 10 ms to find the place, once all was read.
        """
        until_s = monotonic() + for_s
        self._records = self._records or self._run.journal.records(self._position)
        for record in self._records:
            if isinstance(record, Resumed) and self._failed and self._newest not in self._undone:
                self._undone.add(self._newest)
                self._begin()
                return self.read_on(until_s - monotonic())
            self._take(record)
            self._position += 1
            if monotonic() > until_s:
                return False
        self._records = None
        return True

    def tables(self) -> Mapping[str, pa.Table]:
        """What its results say so far; see `Verb`."""
        return verb_of(self._run.spec).tables(self._run.spec, self._core.strategy) if self._replays else {}

    def _begin(self) -> None:
        self._core, self.observer = core_of(self._run.spec), self._observe()
        self._code, self._records = self._run.started.code, None
        self._position, self._newest, self._failed = 0, -1, False  # the newest wake's, if only ends came after it

    def _take(self, record: Record) -> None:
        if isinstance(record, Wake):
            self._newest, self._failed = self._position, False
            if self._position not in self._undone:
                self._see(record)
        elif isinstance(record, Ended) and record.outcome == "failed":
            self._failed = self._newest >= 0
        else:
            self._newest = -1
            if isinstance(record, Resumed):
                self._code = record.code

    def _see(self, wake: Wake) -> None:
        with suppress(RunFailed):  # as the run did; whoever goes on with it does without this wake
            actions = handled(self._core, wake, self._code) if self._replays else _read_losses(wake)
            self.observer.seen(wake, actions)


def _read_losses(wake: Wake) -> Actions:
    """Return a row for the loss of each gradient or client update that arrived, whether or not it was counted."""
    results = (event for event in wake.events if isinstance(event, Result))
    trained = (result for result in results if not {"gradient", "update"}.isdisjoint(result.outputs))
    return Actions(rows=[Row(0, {"loss": result.metrics["loss"]}) for result in trained])
