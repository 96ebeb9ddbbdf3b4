"""The contract of every journal implementation."""

import math
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.engine.core.messages import Cause, EventBatch, Failure, Joined, Left, Ref, Result
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Record, Resumed, Snapshot, Started
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.testing.in_memory_journal import MemoryJournal

RUN = "r-7f3"
STARTED = Started(RUN, {"train": {"workers": 4}}, "0" * 64, "0.1.0", {"threads": 1}, 0, "2025-11-23T20:00:00Z")


def make_batch(number: int) -> EventBatch:
    result = Result(number, 1, "w1", {"gradient": Ref(f"{number}.gradient")}, {"loss": 0.1 * number}, 0.01, 0.5)
    return EventBatch(float(number), (result,))


class JournalContract:
    """The contract of every Journal. A subclass supplies the fixture `journal`, new and empty.

    `reopened(journal)` returns the same journal as the next engine would open it; override it if necessary.
    """

    def reopened(self, journal: Any) -> Any:
        return journal

    def test_records_are_read_back_in_order(self, journal: Any) -> None:
        everything: list[Record] = [
            STARTED,
            EventBatch(0.0, (Joined("w1", 2, "worker", {"zone": "a"}),)),
            EventBatch(1.5, (make_batch(0).events[0], Left("w1", Cause.LOST_NODE))),
            EventBatch(2.0, ()),
            EventBatch(2.5, (Result(1, 2, "w2", {}, {}, 0.0, 2.4, Failure(Cause.USER_ERROR, "no", "line\nline")),)),
            Snapshot(4, "snapshot-5.json", "f" * 64),
            Resumed(2, None, "2025-11-23T20:01:00Z"),
            Ended("done", "", "a" * 64, "b" * 64),
        ]
        for record in everything:
            journal.append(record)
        assert list(journal.records()) == everything
        assert list(self.reopened(journal).records()) == everything

    def test_floats_round_trip_bit_for_bit(self, journal: Any) -> None:
        metrics = {"nan": math.nan, "inf": math.inf, "minus inf": -math.inf, "minus zero": -0.0, "tiny": 5e-324}
        journal.append(EventBatch(0.1 + 0.2, (Result(0, 1, "w", {}, metrics, 0.1, 0.2),)))
        (back,) = journal.records()
        assert repr(back.events[0].metrics) == repr(metrics)

    def test_positions_count_from_zero(self, journal: Any) -> None:
        assert journal.position == 0
        for number in range(5):
            journal.append(make_batch(number))
        assert journal.position == 5
        assert list(journal.records(since=3)) == [make_batch(3), make_batch(4)]
        assert list(journal.records(since=5)) == []

    def test_records_can_be_read_while_more_are_appended(self, journal: Any) -> None:
        journal.append(make_batch(0))
        journal.append(make_batch(1))
        reading = journal.records()
        assert next(reading) == make_batch(0)
        journal.append(make_batch(2))
        assert next(reading) == make_batch(1)

    def test_the_next_engine_appends_after_the_last_record(self, journal: Any) -> None:
        journal.append(STARTED)
        journal.append(make_batch(1))
        journal.sync()
        following = self.reopened(journal)
        assert following.position == 2
        following.append(make_batch(2))
        assert list(following.records()) == [STARTED, make_batch(1), make_batch(2)]

    def test_each_engine_has_a_higher_fence(self, journal: Any) -> None:
        assert journal.fence == 1
        journal.append(STARTED)
        second = self.reopened(journal)
        assert second.fence == 2
        second.append(Resumed(2, None, ""))
        assert self.reopened(second).fence == 3

    def test_truncation_keeps_positions_and_the_first_record(self, journal: Any) -> None:
        everything = [STARTED, *(make_batch(number) for number in range(1, 40))]
        for record in everything:
            journal.append(record)
        journal.forget(before=30)
        following = self.reopened(journal)
        assert following.position == 40
        assert list(following.records(since=30)) == everything[30:]
        read: list[Record] = []
        with suppress(JournalDamaged):  # a gap is never skipped; files truncate whole segments, so maybe none
            read.extend(following.records())
        assert read
        assert read == everything[: len(read)]

    def test_a_record_that_could_not_be_read_back_is_refused_and_leaves_no_trace(self, journal: Any) -> None:
        journal.append(make_batch(0))
        with pytest.raises(TypeError, match="object"):
            journal.append(EventBatch(1.0, (Result(1, 1, "w", {}, {"loss": object()}, 0.0, 0.0),)))  # type: ignore[dict-item]
        journal.append(make_batch(1))
        assert list(journal.records()) == [make_batch(0), make_batch(1)]


class TestMemoryJournal(JournalContract):
    @pytest.fixture
    def journal(self) -> MemoryJournal:
        return MemoryJournal()


class TestFileJournal(JournalContract):
    @pytest.fixture(params=[8 << 20, 600, 100], ids=["one segment", "small segments", "a segment a record"])
    def journal(self, request: pytest.FixtureRequest, tmp_path: Path) -> FileJournal:
        self._folder = tmp_path / "journal"
        return FileJournal(self._folder, RUN, segment_bytes=request.param)

    def reopened(self, journal: FileJournal) -> FileJournal:
        journal.close()
        return FileJournal(self._folder, RUN, segment_bytes=600)
