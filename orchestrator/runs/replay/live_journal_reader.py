"""Incremental reading of a live run's journal."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from math import inf
from time import monotonic

from ripieno.orchestrator.engine.core.engine_interfaces import Observer
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.journal.records import Ended, Record, Resumed
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.errors import DecisionMismatch, RunFailed
from ripieno.orchestrator.runs.compat.first_release_journal import read_losses
from ripieno.orchestrator.runs.replay.journal_replay import load_snapshot, replay_batch
from ripieno.orchestrator.runs.replay.stored_run_reader import RecordedRun
from ripieno.orchestrator.runs.state_machine_factory import build_core


class JournalFollower[T: Observer]:
    """Replays a run's event batches through a core and passes the resulting actions to `observer`.

    When a failed run is resumed, the batch that caused the failure is discarded (see `drop_retried_failures`). The
    journal is then read again from the start, with a new `observer`.

    A journal of the first release cannot be replayed, so `observer` sees only its events and training losses.

    With `load`, which makes an observer from a snapshot's statistics, reading starts at the newest snapshot.

    Raises:
        JournalDamaged: The journal cannot be read.
        DecisionMismatch: `read_new_records` met a decision that this code makes differently.
    """

    observer: T
    _records: Iterator[Record] | None  # a partly consumed read

    def __init__(
        self, run: RecordedRun, observe: Callable[[], T], load: Callable[[Mapping[str, str]], T] | None = None
    ) -> None:
        self._run, self._observe, self._load = run, observe, load
        self._replays = not run.journal.is_first_release()
        self._discarded = set[int]()  # journal positions of discarded event batches
        self._begin()

    def read_new_records(self, for_s: float = inf) -> bool:
        """Process new records for up to about `for_s` seconds. Return whether the end of the journal was reached.

        Cost: 30 µs per result plus each decision; about 10 ms to seek after reaching the end.
        """
        until_s = monotonic() + for_s
        self._records = self._records or self._run.journal.records(self._position)
        for record in self._records:
            if isinstance(record, Resumed) and self._failed and self._newest not in self._discarded:
                self._discarded.add(self._newest)
                self._begin()
                return self.read_new_records(until_s - monotonic())
            self._take(record)
            self._position += 1
            if monotonic() > until_s:
                return False
        self._records = None
        return True

    @property
    def position(self) -> int:
        """Position in the journal of the next record to read."""
        return self._position

    def _begin(self) -> None:
        self._core, self.observer = build_core(self._run.spec), self._observe()
        self._code, self._records = self._run.started.code, None
        # _newest: position of the last event batch, if only end records follow it
        self._position, self._newest, self._failed = 0, -1, False
        if self._load is not None and self._replays and (self._run.spec.train or self._run.spec.search):
            with suppress(KeyError, OSError, DecisionMismatch):
                point = next(Snapshots(self._run.files.snapshots).points(self._run.journal))
                observer = self._load(point.statistics)
                load_snapshot(self._core, point)
                self.observer, self._position, self._code = observer, point.since, point.code or self._code

    def _take(self, record: Record) -> None:
        if isinstance(record, EventBatch):
            self._newest, self._failed = self._position, False
            if self._position not in self._discarded:
                self._consume_batch(record)
        elif isinstance(record, Ended) and record.outcome == "failed":
            self._failed = self._newest >= 0
        else:
            self._newest = -1
            if isinstance(record, Resumed):
                self._code = record.code

    def _consume_batch(self, batch: EventBatch) -> None:
        with suppress(RunFailed):  # the run failed here too; a resume discards this batch
            actions = replay_batch(self._core, batch, self._code) if self._replays else read_losses(batch)
            self.observer.observe(batch, actions)
