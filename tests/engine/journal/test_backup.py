"""Journal backups are complete, verified, never overwrite another journal, and can be resumed."""

import json
from pathlib import Path

import pytest

from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.journal.backup import JournalBackup
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.journal.snapshots import Snapshots
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.errors import CopyConflict, JournalDamaged
from ripieno.orchestrator.runs.replay.restore_backup import NameInvalid, fetch_run

RUN = "r-7f3"
STARTED = Started(RUN, {}, "", "", None, 0, "")


class Machine:
    """One machine's disk, with an engine that writes the run's journal on it."""

    def __init__(self, disk: Path, storage: Storage, fence: int = 0) -> None:
        self.segments, snapshots = disk / "journal", disk / "snapshots"
        snapshots.mkdir(parents=True)
        self.segments.mkdir()
        self.snapshots = Snapshots(snapshots)
        self.copy = JournalBackup(storage, self.segments, snapshots, fence)

    def run(self, entries: int, snapshot_every: int = 5, keep_all: bool = True) -> None:
        journal = FileJournal(self.segments, RUN, segment_bytes=150)
        if journal.position == 0:
            journal.append(STARTED)
        seen = sum(isinstance(record, EventBatch) for record in journal.records(since=1)) if keep_all else 0
        for number in range(seen + 1, seen + entries + 1):
            journal.append(EventBatch(float(number), ()))
            if number % snapshot_every == 0:
                journal.append(self.snapshots.save(number, {"seen": number}))
                if not keep_all:
                    journal.forget(self.snapshots.find_oldest_needed())
                journal.close_segment()
                self.copy.copy()
        journal.close()

    def entries(self) -> list[float]:
        return [record.now_s for record in JournalReader(self.segments).records() if isinstance(record, EventBatch)]


@pytest.fixture(params=["a folder", "an object store"])
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Storage:
    return Storage(str(tmp_path / "storage") if request.param == "a folder" else "mock:///")


def names(entries: int) -> list[float]:
    return [float(number) for number in range(1, entries + 1)]


def test_another_machine_resumes_from_the_last_backup(tmp_path: Path, storage: Storage) -> None:
    Machine(tmp_path / "lost", storage).run(entries=23)
    second = Machine(tmp_path / "second", storage)
    assert second.copy.restore() == ()
    assert second.entries() == names(20)  # copied at every fifth
    point, *_ = second.snapshots.points(FileJournal(second.segments, RUN))
    assert (point.batches, point.state) == (20, {"seen": 20})


def test_a_journal_resumed_elsewhere_is_backed_up_too(tmp_path: Path, storage: Storage) -> None:
    Machine(tmp_path / "first", storage).run(entries=10)
    second = Machine(tmp_path / "second", storage)
    second.copy.restore()
    second.run(entries=10)
    third = Machine(tmp_path / "third", storage)
    assert third.copy.restore() == ()
    assert third.entries() == names(20)


def test_backups_are_incremental(tmp_path: Path) -> None:
    storage = Storage(str(tmp_path / "storage"))
    machine = Machine(tmp_path / "disk", storage)
    machine.run(entries=10)
    before = {path.name: path.stat().st_mtime_ns for path in (tmp_path / "storage").iterdir()}
    machine.copy.copy()
    assert {path.name: path.stat().st_mtime_ns for path in (tmp_path / "storage").iterdir()} == before


def test_truncated_segments_are_deleted_from_the_backup(tmp_path: Path, storage: Storage) -> None:
    machine = Machine(tmp_path / "disk", storage)
    machine.run(entries=60, keep_all=False)
    assert len([name for name in storage.names() if name.startswith("snapshot")]) == 3
    second = Machine(tmp_path / "second", storage)
    assert second.copy.restore() == ()
    point, *_ = second.snapshots.points(FileJournal(second.segments, RUN))
    assert point.batches == 60
    assert len(storage.names()) < 20


def test_a_truncated_journal_that_ran_ahead_alone_is_not_current(tmp_path: Path, storage: Storage) -> None:
    first, second = Machine(tmp_path / "first", storage, 1), Machine(tmp_path / "second", storage, 2)
    first.run(entries=5)
    shared, first.copy = first.copy, JournalBackup(Storage("mock:///"), first.segments, tmp_path / "none")  # cut off
    first.run(entries=80, keep_all=False)
    shared.require_current()
    second.copy.restore()
    second.run(entries=5)
    with pytest.raises(CopyConflict):
        shared.require_current()


def test_a_new_journal_never_replaces_an_existing_backup(tmp_path: Path, storage: Storage) -> None:
    Machine(tmp_path / "first", storage).run(entries=10)
    before = {name: bytes(storage.read(name)) for name in storage.names()}
    forgetful = Machine(tmp_path / "second", storage)
    forgetful.snapshots.save(1, {})
    with pytest.raises(CopyConflict, match=r"ripieno restore"):
        forgetful.run(entries=7, snapshot_every=7)
    assert {name: bytes(storage.read(name)) for name in storage.names()} == before


@pytest.mark.parametrize("victim", ["segment-000003.log.gz", "segment-000001.log.gz", "snapshot-000000020.json"])
@pytest.mark.parametrize("damage", ["flipped", "cut", "missing"])
@pytest.mark.slow
def test_a_damaged_backup_is_reported_and_skipped(tmp_path: Path, victim: str, damage: str) -> None:
    storage = Storage(str(tmp_path / "storage"))
    Machine(tmp_path / "first", storage).run(entries=20)
    file = tmp_path / "storage" / victim
    data = file.read_bytes()
    file.write_bytes(data[:5] + bytes([data[5] ^ 1]) + data[6:] if damage == "flipped" else data[: len(data) // 2])
    if damage == "missing":
        file.unlink()
    second = Machine(tmp_path / "second", storage)
    lost = second.copy.restore()
    assert any(message.startswith(f"{victim} is missing") for message in lost)
    entries = second.entries()
    assert entries == names(len(entries))
    assert (len(entries) == 20) == victim.startswith("snapshot")
    second.run(entries=10)
    third = Machine(tmp_path / "third", storage)
    assert third.copy.restore() == ()
    assert third.entries() == names(len(entries) + 10)


def test_a_crash_before_the_manifest_leaves_the_copy_as_it_was(tmp_path: Path, storage: Storage) -> None:
    Machine(tmp_path / "first", storage).run(entries=10)
    storage.write("segment-000099.log.gz", [b"half a segm"])
    second = Machine(tmp_path / "second", storage)
    assert second.copy.restore() == ()
    assert second.entries() == names(10)


def test_a_bad_manifest_is_rewritten_from_the_complete_journal(tmp_path: Path, storage: Storage) -> None:
    machine = Machine(tmp_path / "first", storage)
    machine.run(entries=10)
    for bad in (b"", b"{", b"[]", b'{"files": 3}', b'{"files": {"a": 1}}'):
        storage.write("manifest.json", [bad])
        with pytest.raises(JournalDamaged, match="list of files"):
            Machine(tmp_path / f"second-{bad.hex()}", storage).copy.restore()
        machine.copy.copy()
        third = Machine(tmp_path / f"third-{bad.hex()}", storage)
        assert third.copy.restore() == ()
        assert third.entries() == names(10)


def test_without_a_backup_nothing_is_restored(tmp_path: Path, storage: Storage) -> None:
    with pytest.raises(JournalDamaged, match="no backup"):
        Machine(tmp_path / "disk", storage).copy.restore()


SHA = "a" * 64


@pytest.mark.parametrize(
    "manifest",
    [
        {"files": {"../../x": [1, SHA]}},
        {"files": {"x": [1, SHA]}},
        {"files": {"segment-" + "9" * 5000 + ".log.gz": [1, SHA]}},
        {"files": {"segment-000001.log.gz": [SHA, 1]}},
        {"files": {"segment-000001.log.gz": None}},
        {"files": {"\ud800": [1, SHA]}},
        {"files": []},
        [],
        None,
        "[" * 100_000,
    ],
    ids=lambda manifest: str(manifest)[:40].encode("unicode_escape").decode(),
)
def test_an_invalid_manifest_gives_a_one_line_error_and_leaves_no_files(tmp_path: Path, manifest: object) -> None:
    (tmp_path / "there" / RUN / "journal").mkdir(parents=True)
    text = manifest if isinstance(manifest, str) else json.dumps(manifest)
    (tmp_path / "there" / RUN / "journal" / "manifest.json").write_text(text)
    with pytest.raises(JournalDamaged, match="list of files") as refused:
        fetch_run(str(tmp_path / "there"), RUN, tmp_path / "state")
    str(refused.value).encode()
    assert list((tmp_path / "state").iterdir()) == []


@pytest.mark.parametrize("run", ["../../x", "", ".", "..", "a/b", "x" * 300, "a\0b", "\ud800"])
def test_an_invalid_run_name_is_not_looked_up(tmp_path: Path, run: str) -> None:
    with pytest.raises(NameInvalid):
        fetch_run(str(tmp_path / "there"), run, tmp_path / "state")
    assert list(tmp_path.iterdir()) == []
