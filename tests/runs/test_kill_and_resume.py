"""Runs started from the command line, whose processes are killed with real signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from textwrap import dedent
from zipfile import ZipFile

import psutil
import pytest

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.support.digits_runs import open_inline_pool
from tests.support.forked_command import Command
from tests.support.throttled_task import PACE

pytestmark = pytest.mark.e2e


ROOT = Path(__file__).parents[2]
RUN = "killed"
SPEC = """
    task: tests.support.throttled_task:Paced
    train: {workers: 2, batch_size: 20, quorum: dynamic, epochs: 3, optimizer: {name: sgd, lr: 0.1}}
    tracking: {enabled: false}
"""
PATIENCE_S = 180.0  # per wait; a healthy run needs a fraction


def ripieno(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "ripieno", *arguments]


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run the command in its own process group, which is always killed afterwards."""
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    process = subprocess.Popen(
        ripieno(*arguments),
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        yield process
    finally:
        for member in family(process.pid):
            with suppress(psutil.NoSuchProcess):
                member.kill()
        process.wait()


def family(pid: int) -> list[psutil.Process]:
    try:
        parent = psutil.Process(pid)
        return [parent, *parent.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def actors(pid: int) -> list[psutil.Process]:
    """The processes that Ray runs the workers and the aggregator in."""
    found = []
    for member in family(pid):
        with suppress(psutil.NoSuchProcess):
            if member.cmdline() and member.cmdline()[0].startswith("ray::Host"):
                found.append(member)
    return found


def until(true: Callable[[], bool], process: subprocess.Popen[str] | Command | None = None) -> None:
    last_s = time.monotonic() + PATIENCE_S
    while not true():
        if process is not None and process.poll() is not None and not true():
            output = process.read_output() if isinstance(process, Command) else process.communicate()[0]
            raise AssertionError(f"ended with {process.returncode}:\n{output}")
        assert time.monotonic() < last_s, f"not within {PATIENCE_S:g} s"
        time.sleep(0.2)  # each poll reads the whole journal


def results(folder: Path) -> int:
    """Count the results in a running run's journal."""
    with suppress(FileNotFoundError, JournalDamaged):  # the journal is still being created
        records = JournalReader(folder / "journal", RUN).records()
        return sum(
            isinstance(event, Result) for record in records if isinstance(record, EventBatch) for event in record.events
        )
    return 0


def until_more_results(folder: Path, process: subprocess.Popen[str]) -> None:
    before = results(folder)
    until(lambda: results(folder) >= before + 15, process)


def have_exited(processes: list[psutil.Process]) -> bool:
    """Return whether all have exited, except Ray's agents, which outlive a killed engine by a minute."""
    return not any(_lives(process) for process in processes)


def _lives(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        with suppress(psutil.ZombieProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                return not " ".join(process.cmdline()).strip().endswith("Agent")
        return process.num_threads() > 1  # a zombie keeps its locks until its other threads have ended
    return False


def require_ended_as_its_replay(state: Path) -> None:
    """Assert that the run equals its replay and left nothing in shared memory."""
    outcome = load_outcome(state / RUN)
    assert outcome is not None
    assert outcome.outcome == "done"
    again = replay(state / RUN)
    assert again.weights_sha256 == outcome.weights_sha256 != ""
    assert again.differing == ()
    assert not get_shared_memory_path(state / RUN).exists()


class Killed:
    """A run that is throttled while the file `pace` exists."""

    def __init__(self, folder: Path, environment: pytest.MonkeyPatch) -> None:
        self.folder, self.state, self.run = folder, folder / "runs", folder / "runs" / RUN
        self.pace = folder / "pace"
        self.pace.touch()
        environment.setenv(PACE, str(self.pace))
        (folder / "train.yaml").write_text(dedent(SPEC))

    def run_until_stopped(self, kills: int) -> None:
        """Run past the first round, kill all workers this many times, and then stop the run."""
        words = ("run", str(self.folder / "train.yaml"), "--name", RUN, "--set", f"state={self.state}")
        with running(*words) as process:
            for _ in range(kills):
                until_more_results(self.run, process)
                actors(process.pid)[0].kill()
            until_more_results(self.run, process)
            processes = family(process.pid)
            process.send_signal(signal.SIGTERM)
            output, _ = process.communicate(timeout=PATIENCE_S)
            assert process.returncode == 130, output
            until(lambda: have_exited(processes))
        assert f"ripieno resume {RUN}" in output
        assert list(RunFolder(self.run).snapshots.iterdir())


def test_a_run_equals_its_replay_after_worker_kills_and_a_stop_signal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run starts on a private Ray instance and resumes without Ray."""
    killed = Killed(tmp_path, monkeypatch)
    killed.run_until_stopped(kills=1)
    before = results(killed.run)
    killed.pace.unlink()
    assert resume(killed.run, open_pool=open_inline_pool).outcome == "done"
    assert results(killed.run) > before
    require_ended_as_its_replay(killed.state)


@pytest.mark.soak
def test_a_run_equals_its_replay_after_its_engine_is_killed_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    killed = Killed(tmp_path, monkeypatch)
    killed.run_until_stopped(kills=2)
    words = ("resume", RUN, "--state", str(killed.state))
    with running(*words) as process:
        until_more_results(killed.run, process)
        processes = family(process.pid)
        process.kill()
        process.wait()
    before = results(killed.run)
    killed.pace.unlink()
    with running(*words) as process:
        output, _ = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, output
    assert results(killed.run) > before
    require_ended_as_its_replay(killed.state)
    until(lambda: have_exited(processes))


@pytest.mark.slow
def test_the_federated_table_resumes_after_a_kill_with_the_same_numbers(tmp_path: Path) -> None:
    from mlflow import MlflowClient

    example, folder, uri = ROOT / "examples/federated/table.yaml", tmp_path / RUN, f"sqlite:///{tmp_path}/mlflow.db"
    overrides = [f"state={tmp_path}", f"tracking.uri={uri}", "federate.rounds=4", "search.keep=1", "search.target=0.3"]
    with running("run", str(example), "--name", RUN, *(f"--set={override}" for override in overrides)) as process:
        until(lambda: results(folder) >= 24 * 4 // 2, process)
    assert not (folder / "results/table.csv").exists()
    resumed = resume(folder, open_pool=open_inline_pool)
    whole = start(check(example, [*overrides, "tracking.enabled=false"]), open_pool=open_inline_pool)
    assert (folder / "results/table.csv").read_text() == (whole.folder / "results/table.csv").read_text()
    client = MlflowClient(uri)
    experiment = client.get_run(resumed.mlflow_run_id).info.experiment_id
    children = client.search_runs([experiment], f"tags.mlflow.parentRunId = '{resumed.mlflow_run_id}'")
    assert sum("test_accuracy" in child.data.metrics for child in children) == len(children) == 24


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_state_of_100000_clients_stays_out_of_memory_through_a_resume(tmp_path: Path) -> None:
    spec, folder, peak = tmp_path / "spec.yaml", tmp_path / RUN, 0
    spec.write_text(f"""
        task: tests.support.federated_tasks:Hoarding
        state: {tmp_path}
        tracking: {{enabled: false}}
        times: {{snapshot_s: 1}}
        federate:
          {{workers: 2, prefetch: 4, clients: 100000, clients_per_round: 200, rounds: 100, aggregation: fedavg,
           partition: {{drawn: {{samples: 4}}}}, client_state: true}}
    """)

    def count_stored() -> int:
        nonlocal peak
        with suppress(FileNotFoundError):
            peak = max(peak, sum(file.name.endswith(".own") for file in get_shared_memory_path(folder).iterdir()))
        return len([*folder.glob("values/*.own.*")])

    with running("run", str(spec), "--name", RUN) as process:
        while count_stored() < 12_000:
            assert process.poll() is None, process.communicate()[0]
            time.sleep(1)
    with running("resume", RUN, "--state", str(tmp_path)) as process:
        while process.poll() is None:
            count_stored()
            time.sleep(0.5)
        assert process.returncode == 0, process.communicate()[0]
    with ZipFile(folder / "results/clients.zip") as archive:
        assert 0 < peak < len(archive.namelist()) / 2
