"""The newest valid snapshot is used; corrupt and unfinished ones are skipped."""

import math
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.snapshots import RestorePoint, Snapshots
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.testing.in_memory_journal import MemoryJournal

STARTED = Started("r-7f3", {}, "", "", None, 0, "")


class Run:
    """A run that takes a snapshot every ten event batches."""

    def __init__(self, folder: Path, journal: Any) -> None:
        self.folder, self.journal, self.snapshots = folder, journal, Snapshots(folder)
        self.entries = 0
        journal.append(STARTED)

    def advance(self, snapshots: int) -> None:
        for _ in range(snapshots):
            self.append_ten_entries()
            self.journal.append(self.snapshots.save(self.entries, state(self.entries)))

    def append_ten_entries(self) -> None:
        for _ in range(10):
            self.entries += 1
            self.journal.append(EventBatch(float(self.entries), ()))

    def points(self) -> list[RestorePoint]:
        return list(self.snapshots.points(self.journal))

    def file(self, entries: int) -> Path:
        return self.folder / f"snapshot-{entries:09d}.json"


def state(entries: int) -> dict[str, Any]:
    return {"seen": entries, "loss": math.inf, "rates": [0.1, -0.0], "name": "é\ud800"}


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path, MemoryJournal())


def test_without_a_snapshot_the_resume_point_is_the_beginning(run: Run) -> None:
    run.append_ten_entries()
    assert run.points() == [RestorePoint(0, 0, None)]


def test_the_newest_snapshot_is_first_with_the_position_after_its_record(run: Run) -> None:
    run.advance(2)
    run.append_ten_entries()
    newest, before, beginning = run.points()
    assert newest == RestorePoint(since=1 + 20 + 2, batches=20, state=state(20), code=get_code_version())
    assert before == RestorePoint(since=1 + 10 + 1, batches=10, state=state(10), code=get_code_version())
    assert beginning == RestorePoint(0, 0, None)
    assert next(run.journal.records(newest.since)) == EventBatch(21.0, ())


def test_nan_round_trips_through_a_snapshot(run: Run) -> None:
    run.journal.append(run.snapshots.save(0, {"loss": math.nan}))
    found = run.points()[0].state
    assert found is not None
    assert math.isnan(found["loss"])


def test_an_unfinished_snapshot_is_ignored(run: Run) -> None:
    run.advance(1)
    run.append_ten_entries()
    run.snapshots.save(run.entries, state(run.entries))  # and the engine dies before it appends the record
    with capture_logs() as logs:
        assert [point.batches for point in run.points()] == [10, 0]
    assert logs == []


@pytest.mark.parametrize("damage", [lambda data: data[:-5], lambda data: b"", lambda data: data.replace(b"2", b"3", 1)])
def test_a_corrupt_snapshot_is_reported_and_skipped(run: Run, damage: Any) -> None:
    run.advance(2)
    run.file(20).write_bytes(damage(run.file(20).read_bytes()))
    with capture_logs() as logs:
        assert [point.batches for point in run.points()] == [10, 0]
    assert logs[0]["event"] == "snapshot_passed_over"
    assert logs[0]["file"] == str(run.file(20))
    assert logs[0]["log_level"] == "warning"


def test_two_valid_snapshots_exist_at_all_times(run: Run) -> None:
    run.advance(2)
    for _ in range(5):
        run.append_ten_entries()
        record = run.snapshots.save(run.entries, state(run.entries))
        assert len(run.points()) == 3  # two and the beginning, the new one not counted yet
        run.journal.append(record)
    assert len(list(run.folder.iterdir())) == 3


def test_snapshots_missing_from_the_journal_are_replaced_by_new_ones(tmp_path: Path) -> None:
    Run(tmp_path, MemoryJournal()).advance(5)
    run = Run(tmp_path, MemoryJournal())  # as after a restore that found only the journal's beginning
    run.advance(2)
    assert [point.batches for point in run.points()] == [20, 10, 0]
    assert sorted(tmp_path.iterdir()) == [run.file(10), run.file(20)]
    run.advance(2)
    assert sorted(tmp_path.iterdir()) == [run.file(20), run.file(30), run.file(40)]


def test_records_needed_by_kept_snapshots_are_not_truncated(tmp_path: Path) -> None:
    run = Run(tmp_path, FileJournal(tmp_path / "journal", "r-7f3", segment_bytes=100))
    for _ in range(6):
        run.advance(1)
        run.journal.forget(run.snapshots.find_oldest_needed())
        for point in run.points()[:-1]:
            assert next(iter(run.journal.records(point.since)), None) in (None, EventBatch(point.batches + 1.0, ()))
    for entries in (60, 50, 40):
        run.file(entries).write_bytes(b"")
    (beginning,) = run.points()
    with pytest.raises(JournalDamaged, match="keep_journal"):
        list(run.journal.records(beginning.since))
    run.journal.close()
