"""A resume rejects a journal with a missing or misplaced segment before it writes anything."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from shutil import copyfile

import pytest

from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader, list_segments
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener

pytestmark = pytest.mark.integration


def read_files(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("damage", ["missing", "copied"])
def test_a_failed_resume_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str) -> None:
    monkeypatch.setattr(run_lifecycle, "FileJournal", partial(FileJournal, segment_bytes=2500))
    stop = StopAfter(80)
    folder = run_lifecycle.start(
        digits_spec(tmp_path, epochs=4), open_pool=make_virtual_opener(), observers=[stop], stop=stop
    ).folder
    _, second, third, _, *later = sorted(folder.glob("journal/segment-*"))
    assert later
    if damage == "missing":
        second.unlink()
    else:
        copyfile(second, third)
    before = read_files(folder)
    with pytest.raises(JournalDamaged):
        run_lifecycle.resume(folder, open_pool=make_virtual_opener())
    assert read_files(folder) == before


def test_a_resume_reads_only_the_first_segment_and_those_since_the_snapshots(tmp_path, monkeypatch):
    monkeypatch.setattr(run_lifecycle, "FileJournal", partial(FileJournal, segment_bytes=2500))
    spec, stop, read, segment = digits_spec(tmp_path, epochs=20), StopAfter(400), set(), JournalReader.segment
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"snapshot_s": 0.01})})
    folder = run_lifecycle.start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop).folder
    numbers, stop = list_segments(folder / "journal"), StopAfter(1)
    monkeypatch.setattr(JournalReader, "segment", lambda self, number: read.add(number) or segment(self, number))
    run_lifecycle.resume(folder, open_pool=make_virtual_opener(), observers=[stop], stop=stop)
    assert len(numbers) > 20
    assert read.isdisjoint(numbers[1:-6])
