"""The converter only adds files, and gives the same log however it is interrupted and wherever it may write."""

import errno
import fcntl
import json
import os
import shutil
import signal
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from ripieno import SearchResult
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import get_segment_path, list_segments
from ripieno.orchestrator.engine.outcomes import outcome_log
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import UnsupportedRelease
from ripieno.orchestrator.records.migrations import conversion
from ripieno.orchestrator.records.statistics.run_history import History, read_history
from ripieno.orchestrator.records.stored_outcomes import OutcomeFollower, read_batches
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_trials import read_stored_trials
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume
from ripieno.orchestrator.runs.replay.run_archive import open_bundle, write_bundle
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.cli.test_commands import ripieno
from tests.compat.stored_releases import ALL, EIGHTH, FIRST, RELEASES, SECOND
from tests.support.digits_runs import make_virtual_opener

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    (tmp_path / "cache").mkdir()
    monkeypatch.setattr(conversion, "open_cache", lambda: tmp_path / "cache")


def read_files(folder):
    return {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def read_all(folder):
    problems = []
    batches = list(read_batches(read_run(folder), problems))
    trials = read_stored_trials(RunFolder(folder))
    return batches, trials.rows, problems + trials.problems


def read_copy(folder):
    """Return what an undisturbed conversion of the run gives."""
    return read_all(shutil.copytree(folder, folder.parent.with_name("copies") / folder.name))


def fork(function):
    if (child := os.fork()) == 0:
        try:
            function()
            os._exit(0)
        finally:
            os._exit(1)
    return child


def wait(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def convert_until_killed(folder, last_write):
    counter = count(1)

    def count_calls(name, function):
        def call(*args, **options):
            if next(counter) == last_write:
                if name == "write":
                    function(args[0], args[1][: len(args[1]) // 2])
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*args, **options)

        return call

    for name in ("write", "rename", "fsync", "mkdir", "unlink"):
        setattr(os, name, count_calls(name, getattr(os, name)))
    read_all(folder)


@pytest.mark.parametrize(("release", "name"), [(FIRST, "search-killed"), (EIGHTH, "search-killed")])
def test_a_converter_that_is_killed_at_any_write_changes_nothing(unpack, monkeypatch, release, name):
    monkeypatch.setattr(outcome_log, "PART_BYTES", 2000)
    folder = unpack(release, name) / name
    before, expected = read_files(folder), read_copy(folder)
    assert expected[0]
    assert expected[1]
    for last_write in count(1):
        shutil.rmtree(RunFolder(folder).outcomes, ignore_errors=True)
        code = wait(fork(lambda last_write=last_write: convert_until_killed(folder, last_write)))
        assert read_all(folder) == expected
        assert before.items() <= read_files(folder).items()
        if code != -signal.SIGKILL:
            break
    assert (code, last_write > 30) == (0, True)


def test_converters_that_run_at_once_convert_once(unpack):
    folder = unpack(SECOND, "train") / "train"
    expected = read_copy(folder)

    def compare():
        assert read_all(folder) == expected

    assert [*map(wait, [fork(compare) for _ in range(4)])] == [0] * 4
    assert [part.serial for part in outcome_log.list_parts(RunFolder(folder).outcomes)] == [1]


@pytest.mark.parametrize("obstacle", ["read-only", "another user's"])
def test_a_folder_that_must_not_be_written_is_converted_into_the_cache(unpack, monkeypatch, obstacle):
    folder = unpack(EIGHTH, "search") / "search"
    before, expected, mkdir = read_files(folder), read_copy(folder), Path.mkdir

    def refuse(path, *args, **options):
        if path.is_relative_to(folder):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        mkdir(path, *args, **options)

    if obstacle == "read-only":
        monkeypatch.setattr(Path, "mkdir", refuse)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: folder.stat().st_uid + 1)
    assert read_all(folder) == expected
    assert read_files(folder) == before


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_run_that_its_old_engine_continues_is_converted_again(unpack, monkeypatch, is_alive):
    monkeypatch.setattr(conversion, "MAX_TIME_FRACTION", 1e9)
    files = RunFolder(unpack(EIGHTH, "train-killed") / "train-killed")
    expected = read_history(shutil.copytree(files.path, Path("copies", files.run))).observer
    last = get_segment_path(files.journal, list_segments(files.journal)[-1])
    whole = last.read_bytes()
    last.write_bytes(whole[: len(whole) // 2])
    with (files.journal / "lock").open("w") as lock:
        if is_alive:
            fcntl.flock(lock, fcntl.LOCK_EX)
            print(1, "another-host", file=lock, flush=True)
        follower = OutcomeFollower(read_run(files.path), History)
        follower.read_new_records()
        assert 0 < follower.observer.summary.rounds < expected.summary.rounds
        last.write_bytes(whole)
        follower.read_new_records()
        assert follower.observer == expected
        assert files.outcomes.exists() != is_alive


def test_a_damaged_journal_is_named_and_the_rest_opens_until_it_is_restored(unpack):
    files = RunFolder(unpack(EIGHTH, "train-killed") / "train-killed")
    whole = read_copy(files.path)[0]
    last = get_segment_path(files.journal, list_segments(files.journal)[-1])
    data = bytearray(intact := last.read_bytes())
    data[len(data) // 2] ^= 1
    last.write_bytes(data)
    batches, _, problems = read_all(files.path)
    assert len(whole) / 2 < len(batches) < len(whole)
    assert batches[: len(whole) // 2] == whole[: len(whole) // 2]
    assert any(last.name in problem for problem in problems)
    last.write_bytes(intact)
    assert read_all(files.path) == (whole, [], [])


def test_a_search_with_a_damaged_journal_shows_its_trials_and_the_damage(unpack):
    files = RunFolder(unpack(EIGHTH, "search-killed") / "search-killed")
    trials = len(read_copy(files.path)[1])
    last = get_segment_path(files.journal, list_segments(files.journal)[-1])
    last.write_bytes(last.read_bytes()[:60] + b"damage" + last.read_bytes()[66:])
    assert len(SearchResult.load(files.run, so_far=True).trials) == trials
    code, shown, _ = ripieno("show", files.run, "--json")
    assert (code, json.loads(shown)["status"], sum(json.loads(shown)["so_far"]["trials"].values())) == (
        2,
        "damaged",
        trials,
    )
    assert ripieno("report", files.run)[0] == 0
    assert last.name in Path("report.html").read_text()


@pytest.mark.parametrize("release", [FIRST, EIGHTH])
def test_a_bundle_has_the_converted_outcomes(unpack, release):
    folder = unpack(release, "search-killed") / "search-killed"
    write_bundle(folder, Path("run.tar.gz"))
    assert read_all(open_bundle(Path("run.tar.gz"), Path("opened"))) == read_all(folder)


def test_an_earlier_conversion_does_not_replace_the_outcomes_of_a_resume(unpack):
    files = RunFolder(unpack(EIGHTH, "train-killed") / "train-killed")
    done = resume(files.path, open_pool=make_virtual_opener())
    (files.outcomes / conversion.FILE).unlink()
    closed = [closed.round for record in read_all(files.path)[0] for closed in record.actions.closed]
    assert closed == list(range(closed[0], closed[0] + done.rounds))


@pytest.mark.parametrize("release", ALL)
def test_a_replay_names_the_release_to_install(unpack, release):
    with pytest.raises(UnsupportedRelease) as refused:
        replay(unpack(release, "train") / "train")
    version = (RELEASES / release / "version.txt").read_text()
    assert (release if version == "0.1.0" else version) in str(refused.value)


@pytest.mark.parametrize("action", ["started", "continued"])
def test_a_run_of_a_newer_release_is_refused_and_left_alone(unpack, action):
    files = RunFolder(unpack(EIGHTH, "train-killed") / "train-killed")
    if action == "started":
        started = read_run(files.path).started
        shutil.rmtree(files.journal)
        spec = {key: value for key, value in started.spec.items() if key != "behavior"}
        with closing(FileJournal(files.journal, files.run)) as journal:
            journal.append(started._replace(spec={**spec, "format": 1000}))
    else:
        read_all(files.path)
        record = files.outcomes / conversion.FILE
        record.write_text(json.dumps({**json.loads(record.read_text()), "format": 1000}))
    before = read_files(files.path)
    with pytest.raises(UnsupportedRelease, match="1000"):
        read_all(files.path)
    with pytest.raises(UnsupportedRelease, match="1000"):
        resume(files.path, open_pool=make_virtual_opener())
    assert read_files(files.path) == before
