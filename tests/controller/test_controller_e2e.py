"""Two controllers, the CLI and engines as real processes on Ray. The leader and an engine are killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import pytest
from msgspec import structs

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.orchestrator.cli import forkserver_entry_point
from ripieno.orchestrator.controller import engine_processes
from ripieno.orchestrator.controller.run_queue import NO_PLACEMENT, Queue
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.run_status import Status
from tests.support.blocking_task import BLOCKING_TASK, write_blocking_task
from tests.support.fork_server import get_fork_server
from tests.support.forked_command import Command, start_command
from tests.support.postgresql import Server, find_programs
from tests.support.ray_cluster import start_ray_cluster
from tests.support.remote_worker import wait_until

pytestmark = pytest.mark.e2e


PATIENCE_S = 240.0
CPUS = 4
TRAIN = {"workers": 1, "batch_size": 100, "epochs": 2}
SPEC = {
    "task": BLOCKING_TASK,
    "train": TRAIN,
    "resources": {"per_worker": {"cpu": 0.5}},
    "tracking": {"enabled": False},
}
PARENTS = {"count": 2, "start_epochs": 1.0, "epochs": 1.0, "batch_size": 100}
SPACE = {"optimizer.lr": {"log": [0.01, 1.0]}}
ANNS_RUNS: Mapping[str, Mapping[str, Any]] = {
    "elastic": {"train": {**TRAIN, "workers": {"min": 1, "max": 2}}},
    "federated": {"federate": {"workers": 1, "clients": 2, "rounds": 2, "local": {"batch_size": 100}}},
    "searched": {"search": {"workers": 1, "method": "random", "trials": 2, "epochs": 1.0, "space": SPACE}},
}
BENS_RUNS: Mapping[str, Mapping[str, Any]] = {
    "merged": {"merge": {"workers": 1, "parents": PARENTS, "method": "uniform"}},
    "trained": {"train": TRAIN},
}


class Shell:
    """A working folder and a cluster for CLI commands. `stack` ends the processes that are started."""

    def __init__(self, folder: Path, ray: str, database: str, stack: ExitStack) -> None:
        self._stack = stack
        self.folder, self.hold, self.database = folder, write_blocking_task(folder), database
        self._environment = {"OMP_NUM_THREADS": "1", "RAY_ADDRESS": ray}
        self.queue = Queue(folder / "runs", database)

    def run(self, *words: str) -> str:
        """Run `ripieno` with these arguments, require success and return its output."""
        output = self.folder / "output"
        output.unlink(missing_ok=True)
        with start_command(*words, output=output, folder=self.folder, environment=self._environment) as process:
            assert process.wait(PATIENCE_S) == 0, process.read_output()
            return process.read_output()

    def start_controller(self) -> subprocess.Popen[bytes]:
        """Start a controller as a user would. Its output goes to the file `leader`."""
        with (self.folder / "leader").open("wb") as output:
            return subprocess.Popen(
                make_python_command("ripieno", "controller", "--database", self.database),
                cwd=self.folder,
                env={**os.environ, **make_pythonpath_env(), **self._environment},
                stdout=output,
            )

    def start_standby(self) -> Command:
        """Start a standby controller whose engines come from the same fork server."""
        return self._stack.enter_context(
            Command(
                f"{__name__}:run_standby",
                self.database,
                output=self.folder / "standby",
                folder=self.folder,
                environment=self._environment,
            )
        )

    def processes(self) -> list[psutil.Process]:
        """Return all other processes that work in this folder, including orphans."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.pid != os.getpid() and Path(process.cwd()).is_relative_to(self.folder):
                    found.append(process)
        return found


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with ExitStack() as stack:
        database = ""
        if find_programs() is not None:
            server = Server(Path(stack.enter_context(TemporaryDirectory(dir="/tmp"))))  # private permissions
            server.start()
            stack.callback(server.stop)
            database = server.url
        shell = Shell(tmp_path, stack.enter_context(start_ray_cluster(CPUS)).address, database, stack)
        yield shell
        for process in shell.processes():
            process.kill()


def soon(condition: Callable[[], bool]) -> None:
    wait_until(condition, PATIENCE_S)


def run_standby(database: str) -> None:
    """Entry point of the standby controller."""
    engine_processes.start_warm_fork_server = lambda: nullcontext(get_fork_server())
    forkserver_entry_point.command(json.dumps(["controller", "--database", database]))


@pytest.mark.timeout(900)
def test_all_runs_end_once_though_a_controller_and_an_engine_are_killed(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(shell.folder)
    (shell.folder / "train.json").write_text(json.dumps(SPEC))
    leader = shell.start_controller()
    soon(lambda: "listening at" in (shell.folder / "leader").read_text())
    standby = shell.start_standby()
    output = shell.run("submit", "train.json", "--name", "held", "--detach")
    assert "held" in output.splitlines(), output  # gRPC may add warnings on a busy machine
    soon(lambda: (shell.folder / "runs" / "held" / "journal" / "segment-000002.log").exists())
    soon(lambda: shell.queue.get("held").pid != 0)
    held = shell.queue.get("held")
    os.kill(held.pid, signal.SIGKILL)
    client = Client()
    for user, specs in (("ann", ANNS_RUNS), ("ben", BENS_RUNS)):
        monkeypatch.setenv("LOGNAME", user)
        for run, verb in specs.items():
            client.submit({**SPEC, "task": "tests.support.digits_task:Digits", "train": None, **verb}, name=run)
    shell.queue.add(
        structs.replace(held, run="wide", status=Status.WAITING, pid=0, each=float(CPUS), placement=NO_PLACEMENT)
    )
    soon(lambda: shell.queue.get("held").pid not in (0, held.pid))

    soon(lambda: "takes over if" in standby.read_output())
    soon(lambda: "needs" in shell.queue.get("wide").why)
    leader.kill()
    leader.wait()
    soon(lambda: "listening at" in standby.read_output())
    assert re.search("wide +waiting .* needs ", shell.run("list"))
    client.cancel("wide")
    shell.hold.unlink()
    assert "test accuracy" in shell.run("logs", "--follow", "held")
    for run in ("held", *ANNS_RUNS, *BENS_RUNS):
        assert client.wait(run).status == "done"
        files = RunFolder(shell.folder / "runs" / run)
        records = Counter(map(type, JournalReader(files.journal, run).records()))
        assert (records[Started], records[Ended]) == (1, 1)
        memory = get_shared_memory_path(files.path)
        soon(lambda memory=memory: not [*memory.parent.glob(f"*{memory.name}*")])  # type: ignore[misc]
    assert shell.queue.get("wide").status == "cancelled"
    soon(lambda: {process.pid for process in shell.processes()} == {standby.pid})
