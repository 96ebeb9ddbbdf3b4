"""A resume rejects a journal with a missing or misplaced segment before it writes anything."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from shutil import copyfile

import pytest

from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.journal.file_journal import FileJournal
from ripieno.orchestrator.running import run_lifecycle
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener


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
