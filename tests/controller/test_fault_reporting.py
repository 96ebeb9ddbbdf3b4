"""The commands report faults with the right exit code, message and counts."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from typer.testing import CliRunner

from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener
from tests.support.resumable_scenario import append_torn_record

pytestmark = pytest.mark.integration


RUN = "told"
Ripieno = Callable[..., tuple[int, str, str]]


@pytest.fixture
def ripieno(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ripieno:
    """Run a command on the virtual pool with these faults. Return its exit code, stdout and stderr."""

    def command(*arguments: str, faults: Faults | None = None) -> tuple[int, str, str]:
        monkeypatch.setattr(
            "ripieno.orchestrator.runs.lifecycle.start_and_resume.make_ray_pool_opener",
            lambda *_: make_virtual_opener(faults),
        )
        result = CliRunner().invoke(app, [*arguments, "--state", str(tmp_path)], prog_name="ripieno")
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result.exit_code, result.stdout, result.stderr

    return command


def begin(state: Path, batches: int = 0, faults: Faults | None = None, **train: Any) -> RunFolder:
    """Start a run and stop it after this many event batches."""
    spec = digits_spec(state, **train)
    spec = spec.model_copy(update={"times": spec.times.model_copy(update={"patience_s": 20.0})})
    stop = StopAfter(batches)
    start(spec, open_pool=make_virtual_opener(faults), name=RUN, stop=stop, observers=[stop])
    return RunFolder(state / RUN)


def test_a_second_engine_is_refused_with_exit_code_2_and_the_first_ones_pid(tmp_path: Path, ripieno: Ripieno) -> None:
    files = begin(tmp_path, batches=20)
    with closing(FileJournal(files.journal, RUN)):
        code, _, output = ripieno("resume", RUN)
    assert code == 2
    assert f"process {os.getpid()}" in output
    assert ripieno("resume", RUN)[0] == 0


@pytest.mark.parametrize("damage", ["a torn tail", "a snapshot that is cut short", "both"])
def test_a_torn_write_is_reported_and_loses_nothing(tmp_path: Path, ripieno: Ripieno, damage: str) -> None:
    files = begin(tmp_path, batches=40)
    if damage != "a snapshot that is cut short":
        append_torn_record(files.journal, Random(damage))
    if damage != "a torn tail":
        newest = max(files.snapshots.iterdir())
        newest.write_bytes(newest.read_bytes()[:-9])
    code, _, output = ripieno("resume", RUN)
    assert code == 0, output
    assert ("torn_tail_cut" in output) == (damage != "a snapshot that is cut short")
    assert ("snapshot_passed_over" in output) == (damage != "a torn tail")
    assert replay(files.path).same


def test_damage_within_the_journal_ends_with_exit_code_2_file_and_offset(tmp_path: Path, ripieno: Ripieno) -> None:
    files = begin(tmp_path, batches=40)
    newest = max(files.journal.glob("segment-*.log"))
    data = bytearray(newest.read_bytes())
    data[200] ^= 1
    newest.write_bytes(data)
    code, _, output = ripieno("resume", RUN)
    assert code == 2
    assert f"{newest}, byte " in output
    assert "Nothing was changed" in output
    assert newest.read_bytes() == data


def test_with_too_few_workers_a_run_waits_and_then_fails_with_the_reason(tmp_path: Path, ripieno: Ripieno) -> None:
    begin(tmp_path, min_workers=3)
    leaving = Faults(leaves=[(3.0, "worker-0"), (4.0, "worker-1")])
    code, output, _ = ripieno("resume", RUN, faults=leaving)
    assert code == 1
    assert re.search("2 .*at least 3 .*20 s", output)


def test_a_run_that_lacked_workers_resumes_when_they_return(tmp_path: Path, ripieno: Ripieno) -> None:
    begin(tmp_path, min_workers=4)
    replacement = Faults(leaves=[(3.0, "worker-0")], joins=[(9.0, "worker-7")])
    code, output, _ = ripieno("resume", RUN, faults=replacement)
    assert code == 0, output


def test_nan_from_one_worker_is_counted_and_the_run_is_done(tmp_path: Path, ripieno: Ripieno) -> None:
    files = begin(tmp_path)
    code, output, _ = ripieno("resume", RUN, faults=Faults(non_finite=1.0, non_finite_workers=["worker-2"]))
    assert code == 0, output
    outcome = load_outcome(files.path)
    assert outcome is not None
    assert outcome.done == pytest.approx(2.0)
    assert outcome.faults.rejected == outcome.faults.failures["non-finite"] > 0
    assert f"{outcome.faults.rejected} non-finite" in output


def test_nan_from_all_workers_ends_the_run_with_the_cause(tmp_path: Path, ripieno: Ripieno) -> None:
    begin(tmp_path)
    code, output, _ = ripieno("resume", RUN, faults=Faults(non_finite=1.0))
    assert code == 1
    assert "NaN" in output
    assert "4 non-finite" in output
