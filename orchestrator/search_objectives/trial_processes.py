"""The processes in which trials run: one that serves a function's trials in turn, or one for each run of a command."""

from __future__ import annotations

import json
import os
import re
import secrets
import select
import socket
import struct
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from queue import Empty, Full, Queue
from threading import Thread
from time import monotonic
from typing import Any, TypeAlias

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.subprocess_supervision import CommandExit, SupervisedCommand
from ripieno.orchestrator.search_objectives import objective_function_runner
from ripieno.orchestrator.search_objectives.objective_function_runner import (
    Failed,
    FunctionSource,
    Loaded,
    Returned,
    Start,
)
from ripieno.orchestrator.search_objectives.trial_api import (
    FOLDER_VARIABLE,
    METRICS_PREFIX,
    TRIAL_VARIABLE,
    Report,
    Trial,
    parse_report,
)

Message: TypeAlias = Report | Returned | Failed

FUNCTION_MODULE = "ripieno.orchestrator.workers.search_trial_process"

GRACE_S = 5.0
"""Time for a stopped function to return, and from SIGTERM to SIGKILL."""

LOAD_S = 600.0
"""Time for importing a function."""

EXIT_S = 1.0  # time that an idle process gets to exit by itself
POLL_S = 0.1
PENDING_REPORTS = 1000  # a command that is further ahead of the search blocks
PLACEHOLDER = re.compile(r"\{([A-Za-z_][\w.]*)\}")


class LoadFailed(Exception):
    """The objective cannot be imported or started."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.message)
        self.failed = failed


class FunctionProcess:
    """A process that imports a function once and runs its trials in turn.

    Args:
        environment: Variables in addition to this process's.
        in_process: Use a thread of this process instead, for debugging. It cannot be killed.

    Attributes:
        alive: The process has not ended, so it can take a trial after the current one.

    Raises:
        LoadFailed: The function cannot be loaded.
    """

    def __init__(self, source: FunctionSource, environment: Mapping[str, str], *, in_process: bool = False) -> None:
        self.environment, self.alive = environment, True
        self._paused = False  # the trial is waiting in `report` for an answer
        self._command: SupervisedCommand | None = None
        if in_process:
            self._connection, other_end = Pipe()
            Thread(target=objective_function_runner.serve, args=(other_end,), name="objective", daemon=True).start()
        else:
            self._connection = self._spawn()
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

    def start(self, trial: Trial, config: dict[str, Any]) -> None:
        self._send(Start(trial, config))

    def receive(self, timeout_s: float) -> Message | None:
        """Let the trial continue, and return its next message, or None after `timeout_s`."""
        if self._paused:
            self._paused = False
            self._send(True)
        deadline_s = monotonic() + timeout_s
        while not self._poll.poll(1000 * max(0.0, min(1.0, deadline_s - monotonic()))):
            if monotonic() >= deadline_s and self._command is not None:
                return None
        try:
            message: Message | Loaded = self._connection.recv()
        except (EOFError, OSError):
            end = self._command.wait(2 * GRACE_S) if self._command else None
            self.close()
            return _describe_exit("the objective's process", end)
        self._paused = isinstance(message, Report)
        return Returned({}) if isinstance(message, Loaded) else message

    def stop(self) -> None:
        """End the running trial: by TrialStopped if it is in `report`, and otherwise with its process."""
        if self._paused:
            self._paused = False
            self._send(False)
            if self.receive(GRACE_S) is not None:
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

    def _spawn(self) -> Connection:
        address = f"ripieno-{secrets.token_hex(16)}"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"\0{address}")
            listener.listen()
            listener.settimeout(POLL_S)
            command = make_python_command(FUNCTION_MODULE, address)
            self._command = _supervise(command, {**make_pythonpath_env(), **self.environment}, _print_line)
            while (end := self._command.wait(0)) is None:
                with suppress(TimeoutError), listener.accept()[0] as peer:
                    _, user, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
                    if user == os.getuid():  # any user can connect to an abstract socket
                        return Connection(peer.detach())
        raise LoadFailed(_describe_exit("the objective's process", end))


class CommandProcess:
    """One run of a command, which reports by printing lines. It does not wait for the search's decisions.

    Raises:
        LoadFailed: The program cannot be started.
    """

    def __init__(self, arguments: Sequence[str], trial: Trial, environment: Mapping[str, str]) -> None:
        self._messages: Queue[Message] = Queue(PENDING_REPORTS)
        self._stopped = False
        variables = {**environment, TRIAL_VARIABLE: str(trial.number), FOLDER_VARIABLE: str(trial.folder)}
        try:
            self._command = _supervise(arguments, variables, self._read_line)
        except (OSError, ValueError) as error:
            raise LoadFailed(Failed(str(error))) from None
        Thread(target=self._await_exit, name="command exit", daemon=True).start()

    def receive(self, timeout_s: float) -> Message | None:
        """Return the next message, or None after `timeout_s`."""
        try:
            return self._messages.get(timeout=max(0.0, timeout_s))
        except Empty:
            return None

    def stop(self) -> None:
        self._stopped = True
        self._command.terminate()
        self._command.wait()

    def _read_line(self, stream: str, line: str) -> None:
        if stream != "stdout" or not line.startswith(METRICS_PREFIX):
            return _print_line(stream, line)
        try:
            return self._put(parse_report(json.loads(line.removeprefix(METRICS_PREFIX))))
        except (ValueError, RecursionError) as error:
            expected = f'{METRICS_PREFIX} {{"loss": 0.5}}'
            return self._put(Failed(f"the line {line!r:.200} is invalid ({error}). Print JSON, as in {expected}"))

    def _await_exit(self) -> None:
        end = self._command.wait()
        self._put(Returned({}) if end is not None and end.code == 0 else _describe_exit("the command", end))

    def _put(self, message: Message) -> None:
        while not self._stopped:
            with suppress(Full):
                return self._messages.put(message, timeout=POLL_S)
        return None


def build_arguments(command: Sequence[str], config: Mapping[str, Any], names: Sequence[str]) -> list[str]:
    """Replace each {NAME} in a command by that parameter's value, and append the other parameters as --NAME=VALUE.

    `names` are all parameters of the space. An argument that names one which this trial lacks is left out.
    """
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in config.items()}
    arguments, used = [], set[str]()
    for argument in command:
        named = set(PLACEHOLDER.findall(argument)).intersection(names)
        used |= named
        if named <= texts.keys():
            arguments.append(PLACEHOLDER.sub(lambda match: texts.get(match[1], match[0]), argument))
    return [*arguments, *(f"--{name}={text}" for name, text in texts.items() if name not in used)]


def get_program_path() -> str:
    """Return the PATH of a trial, in which `python` is this interpreter."""
    return os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])


def _supervise(
    arguments: Sequence[str], variables: Mapping[str, str], on_line: Callable[[str, str], None]
) -> SupervisedCommand:
    environment = {**os.environ, "PATH": get_program_path(), "PYTHONUNBUFFERED": "1", **variables}
    return SupervisedCommand(arguments, env=environment, grace_s=GRACE_S, on_line=on_line)


def _print_line(stream: str, line: str) -> None:
    """Pass on a line of output. It goes to stderr, because a command's stdout may be reserved for JSON."""
    with suppress(OSError, ValueError):
        sys.stderr.write(f"{line}\n")


def _describe_exit(subject: str, end: CommandExit | None) -> Failed:
    if end is None:
        return Failed(f"{subject} closed its connection to the worker")
    last_line = f": {end.tail[-1].strip()}" if end.tail and end.code > 0 and subject == "the command" else ""
    return Failed(f"{subject} {end.describe()}{last_line}", "\n".join(end.tail))
