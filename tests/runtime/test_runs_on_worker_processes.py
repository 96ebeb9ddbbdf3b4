"""Runs on worker processes over real streams equal an in-process replay bit for bit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from shutil import rmtree
from threading import Event

import pytest

from ripieno.cluster.launchers import Member
from ripieno.cluster.launchers.launcher_interface import Watcher
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections.connected_worker_state import Peer, Stream
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, Actions, EventBatch, Joined, Left, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Snapshot, Started
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.worker_launch import OpenPool, open_remote_pool
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.spec import Spec, Times
from ripieno.protos.ripieno_pb2 import Chunk
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool
from tests.support.digits_task import Digits
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


STEPS = 6  # before the fault


class MemberKiller:
    """Kills one member's process after a few steps, and records joins and departures."""

    def __init__(self, processes: LocalProcesses, victim: str) -> None:
        self.processes, self.victim = processes, victim
        self.rounds = 0
        self.arrivals: list[str] = []
        self.departures: list[str] = []

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.arrivals += [event.worker for event in batch.events if isinstance(event, Joined)]
        self.departures += [event.worker for event in batch.events if isinstance(event, Left)]
        self.rounds += len(actions.closed)
        if self.rounds >= STEPS and self.victim:
            os.kill(self.processes.pids()[self.victim], signal.SIGKILL)
            self.victim = ""
        if len(self.arrivals) < len({*self.arrivals}) + len(self.departures):
            time.sleep(0.25)  # or a short run could end before the replacement joins


@pytest.fixture
def processes() -> LocalProcesses:
    return LocalProcesses(get_fork_server())


@pytest.fixture
def on_processes(processes: LocalProcesses) -> OpenPool:
    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, processes)

    return open_pool


def require_equal_to_replay(outcome: Outcome) -> None:
    assert outcome.outcome == "done", outcome.reason
    again = replay(outcome.folder)
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""
    assert not get_shared_memory_path(outcome.folder).exists()


@pytest.mark.parametrize("victim", ["", "worker-1", f"{AGGREGATOR}-0"])
def test_a_run_on_processes_equals_its_replay(
    tmp_path: Path, processes: LocalProcesses, on_processes: Callable[..., Pool], victim: str
) -> None:
    saboteur = MemberKiller(processes, victim)
    spec = digits_spec(tmp_path, workers=2, epochs=3, quorum={"static": {"k": 1}})
    outcome = start(spec, open_pool=on_processes, observers=[saboteur])
    require_equal_to_replay(outcome)
    assert saboteur.departures == ([victim] if victim else [])
    if victim == f"{AGGREGATOR}-0":  # no step without one, so it must have come back
        assert saboteur.arrivals.count(victim) == 2


class OtherHosts(LocalProcesses):
    """A launcher whose workers act as if they shared no memory with the engine."""

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        unshared = [replace(WorkerSettings.from_json(member.argument), share=False).to_json() for member in members]
        super().set_members(
            [replace(member, argument=settings) for member, settings in zip(members, unshared, strict=True)], watcher
        )


@pytest.mark.soak
def test_remote_workers_keep_their_state_and_the_run_equals_its_replay(tmp_path: Path) -> None:
    """Also if a worker dies and its compression residual is lost."""
    processes = OtherHosts(get_fork_server())

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, processes, host="127.0.0.1")

    spec = digits_spec(tmp_path, workers=2, epochs=3, compression="int8", local_steps=2)
    outcome = start(spec, open_pool=open_pool, observers=[MemberKiller(processes, "worker-1")])
    require_equal_to_replay(outcome)
    results = [event for record in records(outcome) for event in record.events if isinstance(event, Result)]
    missing = [result for result in results if "lacked.residual" in result.metrics]
    assert [result.worker for result in missing] == ["worker-1"]
    assert "lacked.inner" in missing[0].metrics


@pytest.mark.parametrize("compression", [None, pytest.param("int8", marks=pytest.mark.soak)])
def test_pseudo_gradients_on_remote_hosts_are_lost_with_the_engine_and_the_resumed_run_equals_its_replay(
    tmp_path: Path, compression: str | None
) -> None:
    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, OtherHosts(get_fork_server()), host="127.0.0.1")

    spec = digits_spec(tmp_path, workers=2, epochs=5, compression=compression, local_steps=2, overlap=True)
    stop = StopAfter(40)
    stopped = start(spec, open_pool=open_pool, observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    outcome = resume(stopped.folder, open_pool=open_pool)
    require_equal_to_replay(outcome)
    results = [event for record in records(outcome) for event in record.events if isinstance(event, Result)]
    assert any("lacked.inner" in result.metrics for result in results)


def test_inner_optimizers_stay_on_other_hosts_and_a_resume_has_their_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, OtherHosts(get_fork_server()), host="127.0.0.1")

    async def note(peer: Peer, stream: Stream, chunk: Chunk) -> None:
        if chunk.name.endswith(".inner") and chunk.size_bytes > 1000:
            uploaded.add(chunk.name)
        await take(peer, stream, chunk)

    uploaded, take = set[str](), Peer.take
    monkeypatch.setattr(Peer, "take", note)
    train = {"workers": 2, "epochs": 3, "local_steps": 2, "exchange": "central", "model": {"width": 256}}
    stop = StopAfter(30)
    stopped = start(digits_spec(tmp_path, **train), open_pool=open_pool, observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    assert 2 <= len(uploaded) < stopped.rounds
    outcome = resume(stopped.folder, open_pool=open_pool)
    require_equal_to_replay(outcome)
    results = [event for record in records(outcome) for event in record.events if isinstance(event, Result)]
    assert not any("lacked.inner" in result.metrics for result in results)


@pytest.mark.parametrize(
    "options",
    [{}, *(pytest.param(one, marks=pytest.mark.soak) for one in ({"local_steps": 2}, {"compression": "int8"}))],
)
def test_optimizer_state_stays_on_a_remote_aggregator_and_is_recomputed_when_it_dies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, object]
) -> None:
    processes = OtherHosts(get_fork_server())

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, processes, host="127.0.0.1")

    async def note(peer: Peer, stream: Stream, chunk: Chunk) -> None:
        if chunk.name.endswith(".optimizer") and chunk.size_bytes > 1000:
            uploaded.add(chunk.name)
        await take(peer, stream, chunk)

    uploaded, take = set[str](), Peer.take
    train = {"workers": 2, "epochs": 3, "exchange": "central", "quorum": "full", "model": {"width": 256}, **options}
    spec, saboteur = (
        digits_spec(tmp_path, optimizer={"name": "adamw", "lr": 0.01}, **train),
        MemberKiller(processes, f"{AGGREGATOR}-0"),
    )
    with monkeypatch.context() as patch:
        patch.setattr(Peer, "take", note)
        patch.delattr(Digits, "model")  # in the engine only
        outcome = start(spec, open_pool=open_pool, observers=[saboteur])
    assert saboteur.departures == [f"{AGGREGATOR}-0"]
    require_equal_to_replay(outcome)
    assert len(uploaded) <= STEPS + 4 < outcome.rounds  # the initial state, recomputed steps and the final snapshot


def test_a_resume_recomputes_on_the_workers_and_the_engine_never_builds_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, LocalProcesses(get_fork_server()))

    spec = digits_spec(tmp_path, workers=2, epochs=2, quorum="full", checkpoints={"every": {"epochs": 1}})
    stop = StopAfter(20)
    with monkeypatch.context() as patch:
        patch.delattr(Digits, "model")  # in the engine only
        stopped = start(spec, open_pool=open_pool, observers=[stop], stop=stop)
        assert (stopped.outcome, stopped.rounds > 2) == ("interrupted", True)
        rmtree(stopped.folder / "values")
        outcome = resume(stopped.folder, open_pool=open_pool)
    require_equal_to_replay(outcome)
    assert "not written" not in dict(outcome.rows)
    assert list((outcome.folder / "checkpoints").iterdir())


def records(outcome: Outcome) -> list[EventBatch]:
    return [record for record in JournalReader(outcome.folder / "journal").records() if isinstance(record, EventBatch)]


def test_python_users_get_the_same_run() -> None:
    import ripieno
    from ripieno.orchestrator.spec.validation_errors import SpecInvalid

    with pytest.raises(SpecInvalid, match=r"train\.workers"):
        ripieno.run({"task": "tests.support.digits_task:Digits", "train": {"workers": 0}})


def test_a_killed_workers_shared_memory_is_freed_with_the_run(tmp_path: Path) -> None:
    """A worker of another host has a folder of its own; here it is one on this host, killed as the run ends."""
    program = "import sys; from pathlib import Path; from ripieno.cluster.shared_memory import SharedFolder\n"
    program += "import os; SharedFolder(Path(sys.argv[1]), create=True); os._exit(1)"
    own: list[Path] = []

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        own.append(values.path.with_name(f"{values.path.name}-worker-1-5e55"))
        subprocess.run([sys.executable, "-c", program, str(own[0])])
        assert own[0].exists()
        return open_inline_pool(started, spec, values)

    assert start(digits_spec(tmp_path, epochs=1), open_pool=open_pool).outcome == "done"
    assert not own[0].exists()


class SlowDisk:
    """Holds up the first snapshot's values until STEPS more rounds have closed, and stops the run once it counts."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.rounds, self.writing, self.free = folder, 0, Event(), Event()
        write = Storage.write

        def write_late(storage: Storage, name: str, parts: Sequence[bytes]) -> None:
            self.writing.set()
            assert self.free.wait(100), "rounds wait for the snapshot"
            write(storage, name, parts)

        monkeypatch.setattr(Storage, "write", write_late)

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.rounds += len(actions.closed) * self.writing.is_set()
        if self.rounds >= STEPS:
            self.free.set()

    def __call__(self) -> bool:
        return any((self.folder / "snapshots").iterdir())

    def notify(self, callback: object) -> None:
        pass


def test_rounds_continue_during_a_snapshot_and_a_resume_loses_none(
    tmp_path: Path, on_processes: OpenPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = digits_spec(tmp_path, workers=2, epochs=4).model_copy(update={"times": Times(snapshot_s=1e-9)})
    disk = SlowDisk(tmp_path / "slow", monkeypatch)
    folder = start(spec, open_pool=on_processes, observers=[disk], stop=disk, name="slow").folder
    first, *later = (record for record in JournalReader(folder / "journal").records() if isinstance(record, Snapshot))
    assert first.lag >= STEPS
    for record in later:
        if record.file != first.file:
            (folder / "snapshots" / record.file).unlink(missing_ok=True)
    done = resume(folder, open_pool=open_inline_pool)
    assert replay(folder).same
    assert (
        done.weights_sha256
        == start(spec.model_copy(update={"times": Times()}), open_pool=open_inline_pool).weights_sha256
    )
