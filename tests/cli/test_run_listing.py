"""Listing stored runs and resolving their names."""

from __future__ import annotations

import json
import os
import pickle
import socket
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from shutil import rmtree

import pytest

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Record, Started
from ripieno.orchestrator.engine.outcomes.outcome_log import OutcomeLogWriter
from ripieno.orchestrator.engine.outcomes.outcome_records import HandledBatch
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import NoSuchRun, find_run
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.records.run_status import list_all_runs, read_status
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome, save_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome, TimeSaved


def make(state: Path, run: str, *, started_s: float) -> Path:
    """A run's folder with its spec, and the first record of its journal."""
    files = RunFolder(state / run)
    files.path.mkdir(parents=True)
    files.spec.write_text("{}")
    append(files, Started(run, {"task": "a:B", "storage": "s3://key:secret@bucket"}, "", "", {}, 0, ""))
    os.utime(files.spec, (started_s, started_s))
    return files.path


def append(files: RunFolder, *records: Record) -> None:
    with closing(FileJournal(files.journal, files.run)) as journal:
        for record in records:
            journal.append(record)
    (files.journal / "lock").write_text("")  # no owner
    if batches := [record for record in records if isinstance(record, EventBatch)]:
        with closing(OutcomeLogWriter(files.outcomes, 0)) as log:
            for number, batch in enumerate(batches, start=1):
                log.append(HandledBatch(number, batch, Actions()))


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A state folder with three runs, and something else in it."""
    for started_s, run in enumerate(("r-7f3", "r-7a1", "digits"), start=1_000):
        make(tmp_path, run, started_s=started_s)
    (tmp_path / "mlruns").mkdir()
    return tmp_path


SPEC = {"task": "a:B", "storage": "s3://bucket"}
DONE = Ended("done", "", "ab", "")


def make_outcome(folder: Path) -> Outcome:
    return Outcome(
        folder.name,
        folder,
        "done",
        {"test_loss": 0.5},
        7,
        0.2,
        "epochs",
        3.5,
        0.9,
        TimeSaved(2.0, 1.0, 1.5, 4, 0),
        "ab",
        folder / "m",
    )


@pytest.mark.parametrize(
    ("name", "run"), [("r-7f3", "r-7f3"), ("r-7f", "r-7f3"), ("d", "digits"), ("last", "digits"), ("digits", "digits")]
)
def test_a_run_is_found_by_id_unique_prefix_or_last(state: Path, name: str, run: str) -> None:
    assert find_run(state, name) == state / run


def test_the_last_run_of_a_verb_excludes_chains_that_start_with_it(state: Path) -> None:
    for run, then in {"r-7f3": [], "r-7a1": [{"merge": {}}]}.items():
        RunFolder(state / run).spec.write_text(json.dumps({"train": {"epochs": 1}, "search": None, "then": then}))
    assert find_run(state, "last", "train").name == "r-7f3"
    assert find_run(state, "last", "search") == find_run(state, "last"), (
        "falls back to the latest run; the caller reports the mismatch"
    )


def test_an_exact_id_wins_over_prefix_matches(state: Path) -> None:
    make(state, "r-7", started_s=2_000)
    assert find_run(state, "r-7").name == "r-7"


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("r-7", ["'r-7'", "r-7a1, r-7f3"]),
        ("digts", ["'digts'", "{state}", "did you mean 'digits'?", "ripieno list"]),
        ("x", ["'x'", "{state}.", "digits", "ripieno list"]),
    ],
)
def test_an_unknown_or_ambiguous_name_lists_the_candidates(state: Path, name: str, parts: list[str]) -> None:
    with pytest.raises(NoSuchRun) as refused:
        find_run(state, name)
    assert [part for part in parts if part.format(state=state) not in str(refused.value)] == []
    assert str(pickle.loads(pickle.dumps(refused.value))) == str(refused.value)


@pytest.mark.parametrize("name", ["last", "x"])
def test_an_empty_state_folder_is_reported(tmp_path: Path, name: str) -> None:
    with pytest.raises(NoSuchRun, match=r"no runs in .*`ripieno run SPEC`"):
        find_run(tmp_path / "nowhere", name)


def test_runs_are_listed_newest_first(state: Path) -> None:
    assert [run.name for run in list_all_runs(state)] == ["digits", "r-7a1", "r-7f3"]
    assert list_all_runs(state / "nowhere") == []


def test_an_outcome_is_readable_after_its_folder_moved(state: Path) -> None:
    outcome = make_outcome(state / "r-7f3")
    save_outcome(outcome)
    assert load_outcome(state / "r-7f3") == outcome
    moved = state.rename(state.with_name("moved")) / "r-7f3"
    assert (found := load_outcome(moved)) is not None
    assert found.folder == moved


def test_a_damaged_outcome_or_spec_does_not_hide_the_run(state: Path) -> None:
    files = RunFolder(state / "r-7f3")
    append(files, DONE)
    (problem,) = read_status(files.path).problems
    assert problem.startswith("outcome.json")
    for outcome in ('{"run": "r-7', "null", "[]", "{}", '{"seal": 5}', "[" * 100_000):
        files.outcome.write_text(outcome)
        for spec in ("{", "null", "5", '{"task": "other:Task"}'):
            files.spec.write_text(spec)
            run = read_status(files.path)
            assert (run.name, run.status, run.spec, run.outcome) == ("r-7f3", "done", SPEC, None)
    files.spec.unlink()
    assert find_run(state, "r-7f") == files.path


def test_an_outcome_is_read_as_written_and_only_with_its_own_end_record(state: Path) -> None:
    files, other = RunFolder(state / "r-7f3"), RunFolder(state / "r-7a1")
    for each in (files, other):
        append(each, DONE)
        save_outcome(make_outcome(each.path))
    ours = files.outcome.read_text()
    for not_ours in (other.outcome.read_text(), ours.replace("0.5", "0.9"), ours.replace('"done"', '"failed"')):
        files.outcome.write_text(not_ours)
        assert load_outcome(files.path) is None
    files.outcome.write_text(ours)
    append(files, DONE._replace(weights_sha256="cd"))
    assert load_outcome(files.path) is None, "the outcome file is from an earlier attempt"


def test_a_truncated_journal_is_reported_in_the_outcome_and_other_runs_are_listed(state: Path) -> None:
    files = RunFolder(state / "r-7f3")
    append(files, DONE)
    save_outcome(make_outcome(files.path))
    for segment in sorted(files.journal.glob("segment-*"))[1:]:
        segment.unlink()
    with pytest.raises(JournalDamaged, match=r"outcome\.json.*no end record"):
        read_status(files.path)
    assert {run.name: run.status for run in list_all_runs(state)} == {
        "digits": "stopped",
        "r-7a1": "stopped",
        "r-7f3": "damaged",
    }


@pytest.mark.parametrize("content", ["a directory", "a loop of links", "a pipe", "nothing"])
@pytest.mark.parametrize("file", ["outcome.json", "journal/segment-000001.log.gz", "spec.json", "journal"])
def test_an_unreadable_run_does_not_hide_the_others(state: Path, file: str, content: str) -> None:
    path = state / "r-7f3" / file
    if path.is_dir():
        rmtree(path)
    else:
        path.unlink(missing_ok=True)
    match content:
        case "a directory":
            path.mkdir()
        case "a loop of links":
            path.symlink_to(path)
        case "a pipe":
            os.mkfifo(path)
    listed = {run.name: run.status for run in list_all_runs(state)}
    assert listed.keys() == {"digits", "r-7a1", "r-7f3"}
    assert (listed["digits"], listed["r-7a1"]) == ("stopped", "stopped")
    with suppress(JournalDamaged):
        read_status(state / "r-7f3")


def test_a_run_is_shown_without_its_passwords(state: Path) -> None:
    assert read_status(state / "r-7f3").spec == SPEC


def test_a_run_is_running_while_its_engine_lives(state: Path) -> None:
    lock = RunFolder(state / "r-7f3").journal / "lock"
    lock.write_text(f"{os.getpid()} {socket.gethostname()}\n")
    assert read_status(state / "r-7f3").status == "running"
    lock.write_text(f"{2**22 + 1} {socket.gethostname()}\n")
    assert read_status(state / "r-7f3").status == "stopped"
    lock.write_text(f"{os.getpid()} another-machine\n")
    assert read_status(state / "r-7f3").status == "stopped"
    with subprocess.Popen(["true"]) as ended:
        os.waitid(os.P_PID, ended.pid, os.WEXITED | os.WNOWAIT)
        lock.write_text(f"{ended.pid} {socket.gethostname()}\n")
        assert read_status(state / "r-7f3").status == "stopped", "the parent has not reaped the process yet"


def test_a_run_has_ended_when_its_outcome_is_newer_than_its_lock(state: Path) -> None:
    folder = state / "r-7f3"
    lock = RunFolder(folder).journal / "lock"
    lock.write_text(f"{os.getpid()} {socket.gethostname()}\n")
    save_outcome(make_outcome(folder))
    assert read_status(folder).status == "done"
