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

from ripieno.orchestrator.core.records import Event, EventBatch
from ripieno.orchestrator.errors import JournalDamaged
from ripieno.orchestrator.journal.reader import JournalReader
from ripieno.orchestrator.journal.records import Record
from ripieno.orchestrator.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.tracking.tracker import LOG
from tests.support.chaos.task import MEMBER, SWITCHES
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.forked_command import Command

PATIENCE_S = 240.0  # of each wait; a healthy machine needs a fraction
PACE_S, CRAWL_S = 0.45, 4.5
"""What a batch takes, so that the run lasts for over a minute; and while something is waited for that takes long."""

LOOK_S = 0.2  # at a journal that is read from its beginning
LONG_S = 3.0
SPEC = """
task: tests.support.chaos.task:Troubled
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


class Stage:
    """A run that goes slowly until `let_go`; its processes are all gone when this is left, whatever happened.

    mlflow: carries what goes to MLflow, and is this one's to close; None: the run is not tracked.
    """

    host = "127.0.0.1"  # by which workers that do not share its memory reach the engine
    launched: Sequence[str] = ("aggregator-0", "worker-0", "worker-1")  # by the engine
    namespaces: Sequence[str] = ()  # that the engine runs in, see Command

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
        self.guests: dict[str, Command] = {}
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
        for started in (self.engine, *self.guests.values()):
            if started is not None:
                started.close()
        self.proxy.close()
        if self.mlflow is not None:
            self.mlflow.close()

    def start(self) -> None:
        """An engine, by the command that a job would have: it begins the run, or goes on with it."""
        self.engine = self.command("run", str(self._spec), "--name", self.run, "--resume")

    def command(self, *words: str) -> Command:
        """Of the command line; all that it says lies in a file."""
        self._started += 1
        return Command(
            "tests.support.chaos.engine_process:command",
            json.dumps([str(self._folder), *words]),
            said=self._folder / f"said-{self._started}",
            folder=self._folder,
            environment={SWITCHES: str(self.switches)},
            namespaces=self.namespaces,
        )

    def invite(self, name: str, namespaces: Sequence[str] = ()) -> None:
        """A worker that the engine does not launch, but was told the endpoint. namespaces: that it runs in."""
        told = json.loads((self._folder / "guest").read_text()) | {"name": name}
        self.guests[name] = Command(
            "tests.support.chaos.external_worker:work",
            json.dumps(told),
            said=self._folder / f"said-{name}",
            folder=self._folder,
            environment={SWITCHES: str(self.switches), MEMBER: name},
            namespaces=namespaces,
        )

    def said(self) -> str:
        return (self._folder / f"said-{self._started}").read_text()

    def records(self) -> list[Record]:
        with suppress(FileNotFoundError, JournalDamaged):  # it is just being made
            return list(JournalReader(self.files.journal, self.run).records())
        return []

    def events(self) -> list[Event]:
        return [event for record in self.records() if isinstance(record, EventBatch) for event in record.events]

    def until(self, true: Callable[[], bool]) -> None:
        """Waits for what the engine does, which must not end meanwhile; the run crawls if that takes long."""
        assert self.engine is not None
        began_s = time.monotonic()
        while not true():
            if self.engine.poll() is not None and not true():
                raise AssertionError(f"the engine ended with {self.engine.returncode}:\n{self.said()}")
            waited_s = time.monotonic() - began_s
            assert waited_s < PATIENCE_S, f"not within {PATIENCE_S:g} s; the engine says:\n{self.said()}"
            if waited_s > LONG_S:
                self._slow.write_text(str(CRAWL_S))
            time.sleep(LOOK_S)
        self._slow.write_text(str(PACE_S))

    def until_more(self, count: Callable[[], int], more: int = 1) -> None:
        before = count()
        self.until(lambda: count() >= before + more)

    def ended(self) -> int:
        """The engine's exit status, when it has ended by itself."""
        assert self.engine is not None
        return self.engine.wait(PATIENCE_S)

    def kill_engine(self) -> None:
        """And see that its workers end with it."""
        assert self.engine is not None
        everybody = self.processes()
        self.engine.send_signal(signal.SIGKILL)
        self.engine.wait()
        self.dismiss_all()
        psutil.wait_procs(everybody, PATIENCE_S)

    def dismiss(self, name: str) -> None:
        """A guest, who says goodbye."""
        guest = self.guests.pop(name)
        guest.send_signal(signal.SIGTERM)
        guest.wait(PATIENCE_S)

    def dismiss_all(self) -> None:
        for name in list(self.guests):
            self.dismiss(name)

    def member(self, name: str) -> psutil.Process:
        """The living process of a worker."""
        self.until(lambda: len(self._called(name)) == 1)
        return self._called(name)[0]

    def mlflow_failures(self) -> int:
        """How many different ones the writer of the record has met, by its own log."""
        return (self.files.path / LOG).read_text().count("attempt_failed")

    def let_go(self) -> None:
        self._slow.unlink()

    def processes(self) -> list[psutil.Process]:
        """All that belong to this run, whoever their parent is by now: they work in its folder."""
        return [process for process in psutil.process_iter() if _folder_of(process) == self._folder]

    def left_behind(self) -> list[str]:
        """Processes, files in shared memory and ports of this run, after its end."""
        left = [f"process {process.pid}: {process.cmdline()}" for process in psutil.wait_procs(self.processes(), 10)[1]]
        memory = get_shared_memory_path(self.files.path)
        left += [f"shared memory {path}" for path in memory.parent.glob(f"*{memory.name}*")]
        address = (self._folder / "engine").read_text()
        host, _, port = address.rpartition(":")
        with suppress(OSError), socket.create_connection((host, int(port)), timeout=2):
            left.append(f"port {port}")
        return left

    def _called(self, name: str) -> list[psutil.Process]:
        return [process for process in self.processes() if process.name() == name]


def _folder_of(process: psutil.Process) -> Path | None:
    with suppress(psutil.Error, OSError):
        return Path(process.cwd())
    return None
