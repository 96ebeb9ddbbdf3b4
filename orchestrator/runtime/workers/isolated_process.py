"""A new process for user code that keeps state in its modules, which lasts from one work item to the next."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from importlib import import_module
from math import inf
from multiprocessing.connection import Connection
from time import monotonic
from typing import Any, Protocol

from ripieno._shared.code_importer import follow_import_path
from ripieno.cluster.child_process_entry_points import fork_by_default, make_pythonpath_env
from ripieno.cluster.connected_command import connect_to_parent, start_connected
from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.engine.core.messages import Cause, Failure
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runtime.workers.output_capture import attach_to_run
from ripieno.orchestrator.runtime.workers.trial_forking import finish_fork
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error

EXIT_S = 10.0  # for a process to end by itself
GRACE_S = 3.0  # from SIGTERM to SIGKILL
POLL_S = 0.2

IDLE_ON_WORKER = 2
IDLE_IN_ENGINE = 16  # without workers, all trials take turns in one process


class IsolatedProcess:
    """Runs `module.serve(connection, argument)`, which answers each request, and may answer with a `Failure`.

    Args:
        name: The subject of an error message about the process.
    """

    def __init__(self, name: str, module: str, argument: object) -> None:
        self._name = name
        variables = {**os.environ, "PYTHONUNBUFFERED": "1", **make_pythonpath_env()}
        self._command, connection = start_connected(__name__, variables, GRACE_S, ForkServer.get_inherited())
        if connection is None:
            raise WorkFailed(self._describe_exit())
        self._connection = connection
        connection.send((sys.path, module))
        connection.send(argument)

    def ask(self, request: object, interrupted: Callable[[], bool]) -> Any:
        """Return the answer to a request. Raises WorkFailed, after ending the process."""
        self.send(request)
        return self.receive(interrupted)

    def send(self, request: object) -> None:
        with suppress(OSError):  # it may have sent a failure and ended
            self._connection.send(request)

    def wait(self, interrupted: Callable[[], bool], patience_s: float = inf) -> bool:
        """Return whether the process answers or ends within `patience_s`. Raises as `ask`."""
        deadline_s = monotonic() + patience_s
        while not self._connection.poll(POLL_S):
            if interrupted():
                self.close(0.0)
                raise WorkFailed(Failure(Cause.PREEMPTED, f"{self._name} was stopped"))
            if monotonic() >= deadline_s:
                return False
        return True

    def receive(self, interrupted: Callable[[], bool]) -> Any:
        """Return the next answer. Raises as `ask`."""
        self.wait(interrupted)
        try:
            answer = self._connection.recv()
        except EOFError, OSError:
            answer = self._describe_exit()
        if isinstance(answer, Failure):
            self.close(GRACE_S)
            raise WorkFailed(answer)
        return answer

    def close(self, patience_s: float = EXIT_S) -> None:
        """Let the process end, and terminate it and its descendants after `patience_s`."""
        self._connection.close()
        if self._command.wait(patience_s) is None:
            self._command.terminate()
            self._command.wait()

    def _describe_exit(self) -> Failure:
        if (end := self._command.wait(EXIT_S)) is None:
            return Failure(Cause.USER_ERROR, f"the process of {self._name} closed its connection to the worker")
        return Failure(Cause.USER_ERROR, f"the process of {self._name} {end.describe()}", "\n".join(end.tail))


class Closable(Protocol):
    def close(self) -> None: ...


class IdleProcesses[T: Closable]:
    """The few latest processes that wait for their next work item, by the state that they are in."""

    def __init__(self, limit: int | None = None) -> None:
        self._limit = limit
        self._waiting: dict[Hashable, T] = {}

    def take(self, state: Hashable) -> T | None:
        return self._waiting.pop(state, None)

    def keep(self, state: Hashable, process: T) -> None:
        if (replaced := self.take(state)) is not None:
            replaced.close()
        self._waiting[state] = process
        if len(self._waiting) > (self._limit or (IDLE_ON_WORKER if ForkServer.get_inherited() else IDLE_IN_ENGINE)):
            self._waiting.pop(next(iter(self._waiting))).close()

    def close(self) -> None:
        while self._waiting:
            self._waiting.popitem()[1].close()


def _serve_parent(connection: Connection) -> None:
    attach_to_run()
    fork_by_default()
    try:
        sys.path[:], module = connection.recv()
        follow_import_path()
        import_module(module).serve(connection, connection.recv())
    except BaseException as error:  # user code may also exit
        with suppress(OSError):  # the error may be that the parent has closed the connection
            connection.send(classify_error(error))


def run_in_fork() -> None:
    """Serve the parent in a fork of the worker's fork server."""
    _serve_parent(connect_to_parent())
    finish_fork()


if __name__ == "__main__":
    _serve_parent(connect_to_parent())
