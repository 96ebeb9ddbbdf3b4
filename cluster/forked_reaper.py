"""A `subprocess_reaper` in a fork of a fork server. Its command is a function, which finds its modules imported."""

from __future__ import annotations

import json
import os
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Self

from ripieno.cluster.forkserver import ChildEnded, ForkServer, ForkServerUnavailable
from ripieno.cluster.subprocess_reaper import reap

ENTRY = "ripieno.cluster.forked_reaper:serve"


class ForkedReaper:
    """The reaper's process, with the part of `subprocess.Popen`'s interface that `SupervisedCommand` uses.

    The fork server kills it when this process dies.

    Raises:
        OSError: The fork server is unavailable.
    """

    def __init__(
        self,
        server: ForkServer,
        arguments: Sequence[str],
        status: int,
        grace_s: float,
        env: Mapping[str, str] | None,
        cwd: str | Path | None,
    ) -> None:
        self._code: int | None = None
        stdout, stdout_writer = os.pipe()
        stderr, stderr_writer = os.pipe()
        with ExitStack() as stack:
            self.stdout = stack.enter_context(os.fdopen(stdout, "rb"))
            self.stderr = stack.enter_context(os.fdopen(stderr, "rb"))
            try:
                child = server.fork(
                    ENTRY,
                    json.dumps([grace_s, *arguments]),
                    path=sys.path,
                    environment=env or {},
                    folder=str(cwd or ""),
                    streams=(status, stdout_writer, stderr_writer),
                )
                self._child = stack.enter_context(child)
                self.pid = child.pid
            except (ForkServerUnavailable, ChildEnded) as error:
                raise OSError(f"cannot fork {arguments[0]}: {error}") from error
            finally:
                os.close(stdout_writer)
                os.close(stderr_writer)
            self._stack = stack.pop_all()

    def send_signal(self, number: int) -> None:
        if self._code is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def poll(self) -> int | None:
        with suppress(TimeoutError):
            self.wait(0.0)
        return self._code

    def wait(self, timeout_s: float | None = None) -> None:
        try:
            self._child.wait(timeout_s)
            self._code = 0
        except ChildEnded as ended:
            self._code = ended.status or -signal.SIGKILL

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


def serve(argument: str) -> None:
    """Run the reaper. Its status pipe arrives as stdin, because a fork server passes only the three streams."""
    grace_s, *arguments = json.loads(argument)
    status = os.dup(0)
    with Path(os.devnull).open("rb") as empty:
        os.dup2(empty.fileno(), 0)
    with suppress(BrokenPipeError):  # the owner has died
        reap(status, os.getppid(), grace_s, lambda: _fork_function(arguments, status))


def _fork_function(arguments: Sequence[str], status: int) -> int:
    """Call the function in a new session with the signal handlers of a new interpreter, and return its process ID."""
    if child := os.fork():
        return child
    try:
        os.close(status)
        os.setsid()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        sys.argv[:] = arguments
        resolve_name(arguments[0])()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
