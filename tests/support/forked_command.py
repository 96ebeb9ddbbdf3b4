"""Commands run in processes forked from the fork server, which skips their import time."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Self

from ripieno.cluster.child_process_entry_points import call_entry
from ripieno.cluster.forkserver import ChildEnded, ForkServer
from ripieno.orchestrator.controller.engine_processes import ENTRY
from ripieno.orchestrator.runtime.workers.python_hash_seed import HASH_SEED
from tests.support.fork_server import get_fork_server

CLONE_NEWNS, MNT_DETACH = 0x20000, 2


class Command:
    """A process that leads its own session and is killed when its context exits.

    Args:
        entry, argument: See `cluster.child_process_entry_points.call_entry`.
        output: The file for its stdout and stderr.
        environment: Variables to add to this process's.
        namespaces: Files of the namespaces to enter first.
    """

    def __init__(
        self,
        entry: str,
        argument: str,
        *,
        output: Path,
        folder: Path,
        environment: Mapping[str, str] = {},
        namespaces: Sequence[str] = (),
        fork_server: ForkServer | None = None,
    ) -> None:
        with Path(os.devnull).open() as devnull, output.open("ab") as file:
            self._child = (fork_server or get_fork_server()).fork(
                f"{__name__}:enter_and_run",
                json.dumps([entry, argument, namespaces]),
                path=sys.path,
                environment={HASH_SEED: "0", **environment},
                folder=str(folder),
                streams=(devnull.fileno(), file.fileno(), file.fileno()),
            )
        self.pid, self._output = self._child.pid, output
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with suppress(TimeoutError):
            self.wait(0.0)
        return self.returncode

    def wait(self, timeout_s: float | None = None) -> int:
        """Return the exit status, as in `subprocess`. Raises TimeoutError, or ChildEnded if the fork server died."""
        if self.returncode is None:
            try:
                self._child.wait(timeout_s)
                self.returncode = 0
            except ChildEnded as ended:
                if ended.status is None:
                    raise
                self.returncode = ended.status
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def read_output(self) -> str:
        return self._output.read_text()

    def close(self) -> None:
        """Kill the process if it is still running."""
        self._child.kill()
        self.wait()
        self._child.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def start_command(*words: str, output: Path, folder: Path, environment: Mapping[str, str] = {}) -> Command:
    """Start `ripieno` with these arguments in `folder`. Its children come from the same fork server."""
    return Command(ENTRY, json.dumps(words), output=output, folder=folder, environment=environment)


def enter_and_run(argument: str) -> None:
    """Entry point of the new process."""
    entry, its_argument, namespaces = json.loads(argument)
    if namespaces:
        folder = Path.cwd()
        with ExitStack() as stack:
            for file in [stack.enter_context(Path(name).open()) for name in namespaces]:
                assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0, f"{file.name} cannot be entered"
        if not Path("/proc/self").exists():  # a testbed host's /proc, which does not list this process
            libc = ctypes.CDLL(None)
            assert (libc.unshare(CLONE_NEWNS), libc.umount2(b"/proc", MNT_DETACH)) == (0, 0)
        os.chdir(folder)  # the mount namespace may have changed
    call_entry(entry, its_argument, ())
