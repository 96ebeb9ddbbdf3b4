"""The link between a launched process and the output of its run."""

from __future__ import annotations

import atexit
import faulthandler
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from threading import Lock
from typing import IO, Any

from ripieno._shared.run_logging import log_to
from ripieno.cluster.log_streaming import OUTPUT_ENV, SOURCE_ENV, OutputConnection
from ripieno.cluster.log_streaming.log_sender import DATA, MAX_FRAME_BYTES, RECORD, SYNC

_attached = ExitStack()
_get_environment: ContextVar[Callable[[str], Mapping[str, str]] | None] = ContextVar("output", default=None)


@contextmanager
def offer_output_environment(get_environment: Callable[[str], Mapping[str, str]]) -> Iterator[None]:
    """Make `get_output_environment` call this function, in this thread."""
    token = _get_environment.set(get_environment)
    try:
        yield
    finally:
        _get_environment.reset(token)


def get_output_environment(host: str) -> Mapping[str, str]:
    """Return the variables that send a launched process's output to the run that this thread drives, if any."""
    get_environment = _get_environment.get()
    return {} if get_environment is None else get_environment(host)


def attach_to_run() -> None:
    """Prepare a launched process, or a descendant of one, for user code.

    From now on its logging calls reach the run, a crash prints its stack, and `breakpoint()` explains itself.
    """
    _attached.close()
    _attached.enter_context(log_to(_send if OUTPUT_ENV in os.environ else None))
    with suppress(OSError, ValueError, RuntimeError):  # stderr is not a file
        faulthandler.enable(all_threads=False)
    sys.breakpointhook = _skip_breakpoint


def send_and_wait(record: Mapping[str, Any], file: IO[bytes] | None) -> None:
    """Send a record of a launched process, and wait until the engine has stored it."""
    if OUTPUT_ENV in os.environ:
        _send(record, file)
        connection, _ = _connect(os.getpid())
        connection.send(SYNC)


def _send(record: Mapping[str, Any], file: IO[bytes] | None) -> None:
    """Send a record with its file to the engine. A failure is reported, but does not fail the user's code."""
    connection, lock = _connect(os.getpid())
    chunks = () if file is None else iter(partial(file.read, MAX_FRAME_BYTES), b"")
    with lock:
        try:
            sent = all(connection.send(DATA, chunk) for chunk in chunks)
        except BaseException:
            connection.close()  # makes the engine discard the partial file
            raise
        if not (sent and connection.send(RECORD, json.dumps(record).encode())):
            _print_once(
                "Some logged metrics or files are lost, because this worker could not reach the process that records "
                "the run. Your code continues to run."
            )


@cache
def _connect(pid: int) -> tuple[OutputConnection, Lock]:
    """Return this process's connection. A forked DataLoader worker must not share its parent's."""
    connection = OutputConnection(os.environ[OUTPUT_ENV], os.environ.get(SOURCE_ENV, f"process-{pid}"))
    # An exit could reset the connection and lose the last records.
    atexit.register(lambda: connection.close() if os.getpid() == pid else None)
    return connection, Lock()


def _skip_breakpoint(*_: object, **__: object) -> None:
    caller = sys._getframe(1)
    location = f"{caller.f_code.co_filename}:{caller.f_lineno}"
    _print_once(f"breakpoint() at {location} was skipped. To stop there, use `ripieno run --debug`.")


@cache
def _print_once(message: str) -> None:
    print(message, file=sys.stderr)
