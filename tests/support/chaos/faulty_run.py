"""One run of real processes under faults, and the invariants checked afterward."""

from __future__ import annotations

import json
import signal
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import psutil

from ripieno.orchestrator.engine.core.messages import Event, EventBatch
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Record
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.tracking.mlflow_tracker import LOG
from tests.support.chaos.task import MEMBER, SWITCHES
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.forked_command import Command

PATIENCE_S = 240.0  # per wait; an idle machine needs a fraction of it
PACE_S, SLOWEST_PACE_S = 0.45, 4.5
"""Time per batch: normally, so that the run lasts over a minute, and during long waits."""

POLL_S = 0.2  # each poll reads the whole journal
LONG_S = 3.0
SPEC = """
task: tests.support.chaos.task:FaultyDigits
train:
  workers: 2
  batch_size: 20
  quorum: dynamic
  epochs: 6
  optimizer: {{name: sgd, lr: 0.1, momentum: 0.9}}
  evaluate_every: {{epochs: 3}}
state: {state}
times: {{heartbeat_s: 0.5}}
tracking: {tracking}
"""


class FaultyRun:
    """A run that is throttled until `unthrottle`. All of its processes are killed on exit.

    `mlflow` is a proxy to the MLflow server, which this object closes. Without it the run is not tracked.
    """

    host = "127.0.0.1"  # the engine's address for workers without shared memory
    launched: Sequence[str] = ("aggregator-0", "worker-0", "worker-1")  # members that the engine starts
    namespaces: Sequence[str] = ()  # the engine's namespaces; see Command

    def __init__(self, folder: Path, run: str, mlflow: Proxy | None = None) -> None:
        self.run, self.files, self._folder = run, RunFolder(folder / "runs" / run), folder
        self.switches = folder / "switches"
        self.switches.mkdir()
        self._slow = self.switches / "slow"
        self._slow.write_text(str(PACE_S))
        self._spec = folder / "train.yaml"
        self.mlflow = mlflow
        tracking = f"{{uri: 'http://{mlflow.address}', experiment: chaos}}" if mlflow else "{enabled: false}"
        self._spec.write_text(SPEC.format(state=folder / "runs", tracking=tracking))
        self.proxy = Proxy(lambda: (folder / "engine").read_text())
        place = {"proxy": self.proxy.address, "host": self.host, "launched": list(self.launched)}
        (folder / "place.json").write_text(json.dumps(place))
        self.engine: Command | None = None
        self.external_workers: dict[str, Command] = {}
        self._started = 0

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for started in (self.engine, *self.external_workers.values()):
            if started is not None:
                started.close()
        self.proxy.close()
        if self.mlflow is not None:
            self.mlflow.close()

    def start(self) -> None:
        """Start an engine as a job would, which begins or resumes the run."""
        self.engine = self.command("run", str(self._spec), "--name", self.run, "--resume")

    def command(self, *words: str) -> Command:
        """Start a CLI command with its output in a file."""
        self._started += 1
        return Command(
            "tests.support.chaos.engine_process:command",
            json.dumps([str(self._folder), *words]),
            output=self._folder / f"output-{self._started}",
            folder=self._folder,
            environment={SWITCHES: str(self.switches)},
            namespaces=self.namespaces,
        )

    def start_external_worker(self, name: str, namespaces: Sequence[str] = ()) -> None:
        """Start a worker that the engine did not launch, in these namespaces."""
        settings = json.loads((self._folder / "guest").read_text()) | {"name": name}
        self.external_workers[name] = Command(
            "tests.support.chaos.external_worker:work",
            json.dumps(settings),
            output=self._folder / f"output-{name}",
            folder=self._folder,
            environment={SWITCHES: str(self.switches), MEMBER: name},
            namespaces=namespaces,
        )

    def read_output(self) -> str:
        return (self._folder / f"output-{self._started}").read_text()

    def records(self) -> list[Record]:
        with suppress(FileNotFoundError, JournalDamaged):  # the journal is still being created
            return list(JournalReader(self.files.journal, self.run).records())
        return []

    def events(self) -> list[Event]:
        return [event for record in self.records() if isinstance(record, EventBatch) for event in record.events]

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, failing if the engine exits. A long wait slows the run down further."""
        assert self.engine is not None
        started_s = time.monotonic()
        while not condition():
            if self.engine.poll() is not None and not condition():
                raise AssertionError(f"the engine ended with {self.engine.returncode}:\n{self.read_output()}")
            waited_s = time.monotonic() - started_s
            assert waited_s < PATIENCE_S, f"not within {PATIENCE_S:g} s; the engine says:\n{self.read_output()}"
            if waited_s > LONG_S:
                self._slow.write_text(str(SLOWEST_PACE_S))
            time.sleep(POLL_S)
        self._slow.write_text(str(PACE_S))

    def until_more(self, count: Callable[[], int], more: int = 1) -> None:
        before = count()
        self.until(lambda: count() >= before + more)

    def ended(self) -> int:
        """Wait for the engine to exit, and return its status."""
        assert self.engine is not None
        return self.engine.wait(PATIENCE_S)

    def kill_engine(self) -> None:
        """Kill the engine and wait for its workers to exit."""
        assert self.engine is not None
        processes = self.processes()
        self.engine.send_signal(signal.SIGKILL)
        self.engine.wait()
        self.dismiss_all()
        psutil.wait_procs(processes, PATIENCE_S)

    def dismiss(self, name: str) -> None:
        """Stop an external worker gracefully."""
        guest = self.external_workers.pop(name)
        guest.send_signal(signal.SIGTERM)
        guest.wait(PATIENCE_S)

    def dismiss_all(self) -> None:
        for name in list(self.external_workers):
            self.dismiss(name)

    def member(self, name: str) -> psutil.Process:
        """Return a worker's running process."""
        self.until(lambda: len(self._find_processes(name)) == 1)
        return self._find_processes(name)[0]

    def mlflow_failures(self) -> int:
        """Count the failures in the MLflow writer's log."""
        return (self.files.path / LOG).read_text().count("attempt_failed")

    def unthrottle(self) -> None:
        self._slow.unlink()

    def processes(self) -> list[psutil.Process]:
        """Return the run's processes, identified by their working directory because orphans are reparented."""
        return [process for process in psutil.process_iter() if _get_cwd(process) == self._folder]

    def list_leaks(self) -> list[str]:
        """List the processes, shared memory files and ports that remain after the run."""
        left = [f"process {process.pid}: {process.cmdline()}" for process in psutil.wait_procs(self.processes(), 10)[1]]
        memory = get_shared_memory_path(self.files.path)
        left += [f"shared memory {path}" for path in memory.parent.glob(f"*{memory.name}*")]
        address = (self._folder / "engine").read_text()
        host, _, port = address.rpartition(":")
        with suppress(OSError), socket.create_connection((host, int(port)), timeout=2):
            left.append(f"port {port}")
        return left

    def _find_processes(self, name: str) -> list[psutil.Process]:
        return [process for process in self.processes() if process.name() == name]


def _get_cwd(process: psutil.Process) -> Path | None:
    with suppress(psutil.Error, OSError):
        return Path(process.cwd())
    return None
