"""Repeating a command finds the run that it started, and no other."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import JournalHeld
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import FolderOccupied, SpecMismatch, find_existing_run
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import create_run_folder
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool

pytestmark = pytest.mark.integration


def interrupted(spec: Spec, name: str) -> Path:
    stop = StopAfter(6)
    outcome = start(spec, open_pool=open_inline_pool, name=name, stop=stop, observers=[stop])
    assert outcome.outcome == "interrupted"
    return outcome.folder


def test_the_same_spec_resumes_its_run_to_the_uninterrupted_weights(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path, epochs=0.5)
    folder = interrupted(spec, "again")
    resources = {"resources": {"per_worker": {"cpu": 2}}}
    moved = Spec.model_validate(spec.model_dump(exclude={"threads"}) | resources)  # which has more threads
    assert find_existing_run(spec, "again") == find_existing_run(moved, "again") == folder
    done = resume(folder, open_pool=open_inline_pool)
    whole = start(spec, open_pool=open_inline_pool, name="whole")
    assert done.weights_sha256 == whole.weights_sha256
    assert find_existing_run(spec, "again") == folder, "a run that is done stays done"


def test_an_unused_name_starts_a_new_run(tmp_path: Path) -> None:
    assert find_existing_run(digits_spec(tmp_path), "new") is None
    assert list(tmp_path.iterdir()) == []


def test_a_different_spec_is_reported_key_by_key(tmp_path: Path) -> None:
    interrupted(digits_spec(tmp_path), "again")
    other = digits_spec(tmp_path, batch_size=25).model_copy(update={"seed": 7})
    with pytest.raises(SpecMismatch, match=r"seed, train\.batch_size ") as refused:
        find_existing_run(other, "again")
    assert refused.value.exit_code == 2


def test_the_same_state_folder_by_another_path_is_the_same_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = interrupted(digits_spec(tmp_path / "runs"), "again")
    monkeypatch.chdir(tmp_path)
    assert find_existing_run(digits_spec(Path("runs")), "again") == folder


@pytest.mark.parametrize("journal", [False, True])
def test_a_run_killed_before_its_first_record_is_restarted(tmp_path: Path, journal: bool) -> None:
    spec = digits_spec(tmp_path, epochs=0.1)
    files = create_run_folder(spec, "again")
    if journal:
        FileJournal(files.journal, "again").close()
    assert start(spec, open_pool=open_inline_pool, name="again").outcome == "done"


@pytest.mark.parametrize("file", ["spec.json", "notes.txt"])
def test_a_folder_that_is_not_a_run_is_left_unchanged(tmp_path: Path, file: str) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / file).touch()
    (tmp_path / "src" / "task.py").write_text("pass")
    for attempt in (find_existing_run, lambda spec, name: start(spec, open_pool=open_inline_pool, name=name)):
        with pytest.raises(FolderOccupied):
            attempt(digits_spec(tmp_path), "src")
    assert {path.name for path in (tmp_path / "src").iterdir()} == {file, "task.py"}


def test_a_run_that_is_still_starting_is_left_alone(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    files: RunFolder = create_run_folder(spec, "again")
    with closing(FileJournal(files.journal, "again")), pytest.raises(JournalHeld):
        find_existing_run(spec, "again")
    assert files.spec.exists()


def test_a_federation_with_the_earlier_default_of_together_is_the_same_run(tmp_path: Path) -> None:
    data = {**digits_spec(tmp_path).model_dump(exclude_unset=True), "train": None}
    stored = Spec.model_validate({**data, "federate": {"workers": 2, "together": 1}})
    folder = interrupted(stored, "again")
    assert find_existing_run(Spec.model_validate({**data, "federate": {"workers": 2}}), "again") == folder
