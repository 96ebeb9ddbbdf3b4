"""The child of a worker that imports an objective function and serves its trials in turn."""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, Pipe
from threading import Thread
from time import monotonic
from typing import TypeAlias

from ripieno.cluster.child_process_entry_points import make_pythonpath_env
from ripieno.cluster.connected_command import start_connected
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.runtime_environment import build_search_path
from ripieno.cluster.subprocess_supervision import CommandExit, SupervisedCommand
from ripieno.orchestrator.search.trials import objective_function_runner
from ripieno.orchestrator.search.trials.kept_state import StateChange
from ripieno.orchestrator.search.trials.objective_function_runner import (
    Details,
    Failed,
    Loaded,
    Restored,
    Returned,
    Start,
    Stateful,
    ToAdvisor,
    Verdict,
    needs_answer,
)
from ripieno.orchestrator.search.trials.objective_loading import FunctionSource
from ripieno.orchestrator.search.trials.trial_api import Report

Message: TypeAlias = Report | Restored | Details | ToAdvisor | Returned | Failed

FUNCTION_MODULE = "ripieno.orchestrator.search.trials.search_trial_process"

GRACE_S = 5.0
"""Time for a stopped function to return, and from SIGTERM to SIGKILL."""

LOAD_S = 600.0
"""Time for importing a function."""

EXIT_S = 1.0  # time that an idle process gets to exit by itself


class LoadFailed(Exception):
    """The objective cannot be imported or started."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.message)
        self.failed = failed


class FunctionProcess:
    """A process that imports a function once and runs its trials in turn, each in a fork if `source.isolate` is set.

    Args:
        environment: Variables in addition to this process's.
        in_process: Use a thread of this process instead, for debugging. It cannot be killed.

    Attributes:
        alive: The process has not ended, so it can take a trial after the current one.
        obstacle: See `Loaded`.
        refusal: See `Stateful`; otherwise "".
        change: The latest change of the objective's state. Its reader resets it.
        verdict: The answer to the trial's reports.

    Raises:
        LoadFailed: The function cannot be loaded.
    """

    def __init__(self, source: FunctionSource, environment: Mapping[str, str], *, in_process: bool = False) -> None:
        self.environment, self.alive, self.obstacle = environment, True, ""
        self.verdict: Verdict = "continue"
        self.refusal = ""
        self.change: StateChange | None = None
        self._paused = False  # the trial is waiting in `report` for an answer
        self._command: SupervisedCommand | None = None
        if in_process:
            self._connection, other_end = Pipe()
            serve = partial(objective_function_runner.serve, other_end, owns_process=False)
            Thread(target=serve, name="objective", daemon=True).start()
        else:
            self._connection = self._spawn(source.seed)
        self._poll = select.poll()
        self._poll.register(self._connection, select.POLLIN)
        self._send(source)
        answer = self.receive(LOAD_S) or Failed(f"importing the objective took more than {LOAD_S:g} s")
        if isinstance(answer, Failed):
            self.close()
            raise LoadFailed(answer)

    def has_exited(self) -> bool:
        """Return True if the process has ended since its last trial."""
        return bool(self._poll.poll(0))

    def start(self, start: Start) -> None:
        self.verdict = "continue"
        self._send(start)

    def reply(self, text: str) -> None:
        """Answer the trial's question to the advisor."""
        self._paused = False
        self._send(text)

    def receive(self, timeout_s: float) -> Message | None:
        """Let the trial continue, and return its next message, or None after `timeout_s`."""
        if self._paused:
            self._paused = False
            self._send(self.verdict)
        deadline_s = monotonic() + timeout_s
        while not self._poll.poll(1000 * max(0.0, min(1.0, deadline_s - monotonic()))):
            if monotonic() >= deadline_s and self._command is not None:
                return None
        try:
            message: Message | Loaded | Stateful | StateChange = self._connection.recv()
        except EOFError, OSError:
            end = self._command.wait(2 * GRACE_S) if self._command else None
            self.close()
            return _describe_exit(end)
        if isinstance(message, Stateful):
            self.refusal = message.refusal
            return self.receive(deadline_s - monotonic())
        if isinstance(message, StateChange):
            self.change = message
            return self.receive(max(GRACE_S, deadline_s - monotonic()))  # the trial's end follows
        self._paused = needs_answer(message)
        if isinstance(message, Loaded):
            self.obstacle = message.obstacle
            return Returned({})
        return message

    def stop(self) -> None:
        """End the running trial: by TrialStopped if it is in `report`, and otherwise with its process."""
        if self._paused:
            self._paused = False
            self._send("stop")
            if isinstance(self.receive(GRACE_S), Returned):
                return
        self.close(0.0)

    def close(self, patience_s: float = EXIT_S) -> None:
        """Let the process exit, and terminate it after `patience_s`."""
        self.alive = False
        self._connection.close()
        if self._command is not None and self._command.wait(patience_s) is None:
            self._command.terminate()
            self._command.wait()

    def _send(self, message: object) -> None:
        with suppress(OSError):  # `receive` reports the end of the process
            self._connection.send(message)

    def _spawn(self, seed: int | None) -> Connection:
        variables = {**os.environ, "PATH": build_search_path(), "PYTHONUNBUFFERED": "1", **make_pythonpath_env()}
        variables |= self.environment
        if seed is not None:  # the order of a set of strings is the same on all workers
            variables.setdefault("PYTHONHASHSEED", str(seed % 2**32))
        self._command, connection = start_connected(FUNCTION_MODULE, variables, GRACE_S, _find_fork_server(variables))
        if connection is None:
            raise LoadFailed(_describe_exit(self._command.wait(0)))
        return connection


def _find_fork_server(variables: Mapping[str, str]) -> ForkServer | None:
    """Return the worker's fork server if it has imported a trial's modules with this hash seed and thread count."""
    server = ForkServer.get_inherited()
    if server is None or FUNCTION_MODULE not in server.modules:
        return None
    return server if server.environment.items() <= variables.items() else None


def _describe_exit(end: CommandExit | None) -> Failed:
    if end is None:
        return Failed("the objective's process closed its connection to the worker")
    hint = ", perhaps because the node ran out of memory" if end.code == -signal.SIGKILL and not end.memory_kill else ""
    return Failed(f"the objective's process {end.describe()}{hint}", "\n".join(end.tail), end.device_error)
