"""The worker of a command: it runs the command's processes on one node, and reports how they ended."""

from __future__ import annotations

import errno
import signal
import socket
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from threading import Event, Lock
from typing import Any, TypeAlias

import msgspec

from ripieno.cluster.subprocess_supervision import CommandExit, SupervisedCommand
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.cluster.worker_connections import WorkerSession
from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.orchestrator.core.event_and_action_types import ADDRESS, FIND_PORT, GRACE, HOST, Cause, Failure, Result
from ripieno.orchestrator.errors import StorageUnavailable
from ripieno.orchestrator.worker_pools.protobuf_conversion import assignment_from_proto, result_to_proto
from ripieno.orchestrator.workers.external_program_environment import (
    CommandSettings,
    build_environments,
    expand_arguments,
    prepare_node,
)

ENTRY = "ripieno.orchestrator.workers.external_program_worker:serve"
"""Entry point for a launcher's `Member`. It takes `CommandSettings` as JSON."""

POLL_S = 0.05
NOT_EXECUTABLE, NOT_FOUND, SIGNALED = 126, 127, 128
"""Exit codes as a shell reports them."""

End: TypeAlias = tuple[Mapping[str, float], Failure | None]


def serve(argument: str) -> None:
    """Connect to the engine and run its work items until it disconnects. Raises as `WorkerSession.take`."""
    settings = prepare_node(msgspec.json.decode(argument, type=CommandSettings))
    address = _find_own_address(settings.endpoint.address)
    with WorkerSession(
        settings.endpoint, settings.name, labels={HOST: socket.gethostname(), ADDRESS: address}
    ) as session:
        _Node(settings, session, address).serve()


def _find_own_address(engine: str) -> str:
    """Return this node's address on the route to the engine's host:port, or loopback if the run is local."""
    if not engine:
        return "127.0.0.1"
    host, _, port = engine.rpartition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, int(port)))  # selects the route without sending anything
        return str(probe.getsockname()[0])


class _Node:
    """Executes the work items of one node."""

    def __init__(self, settings: CommandSettings, session: WorkerSession, address: str) -> None:
        self._settings, self._session, self._address = settings, session, address
        self._terminated_start = -1  # the latest start that failed on another node
        self._evicted, self._printing = Event(), Lock()
        self._is_draining = False
        session.on_control = self._note_termination

    def serve(self) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the engine handles Ctrl-C
        while (received := self._session.take()) is not None:
            work = assignment_from_proto(received.assignment, self._session.worker).work
            started_s = time.monotonic()
            signal.signal(signal.SIGUSR1, lambda *_: setattr(self, "_is_draining", True))  # the launcher's DRAIN_SIGNAL
            self._evicted.clear()
            on_sigterm = signal.signal(signal.SIGTERM, lambda *_: self._evicted.set())
            end = self._find_port() if work.kind == FIND_PORT else self._run_with_checkpoints(work.params)
            signal.signal(signal.SIGTERM, on_sigterm)
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)
            if self._is_draining and end[1] is not None:
                sys.exit(1)  # without an answer, or the engine would start the command here again
            self._answer(received, end, time.monotonic() - started_s)

    def _note_termination(self, received: ReceivedWork) -> None:
        params: Mapping[str, Any] = assignment_from_proto(received.assignment, self._session.worker).work.params
        self._terminated_start = params["start"]
        self._answer(received, ({}, None), 0.0)

    def _answer(self, received: ReceivedWork, end: End, duration_s: float) -> None:
        attempt, (metrics, failure) = received.assignment.attempt, end
        result = Result(attempt.work_id, attempt.attempt, self._session.worker, {}, metrics, duration_s, 0.0, failure)
        self._session.answer(received, result_to_proto(result))

    def _find_port(self) -> End:
        with socket.create_server(("", 0)) as listener:
            return {"port": listener.getsockname()[1]}, None

    def _run_with_checkpoints(self, start: Mapping[str, Any]) -> End:
        """Run the command, with a local copy of its checkpoints if they are in an object store."""
        if "://" not in (uri := self._settings.checkpoints):
            return self._run_command(self._settings, start)
        from ripieno.orchestrator.workers.external_program_checkpoints import mirror_checkpoints

        folder = mkdtemp(prefix="ripieno-checkpoints-")
        settings = msgspec.structs.replace(self._settings, checkpoints=folder, checkpoint_uri=uri)
        try:
            with mirror_checkpoints(uri, Path(folder), self._session.interrupted):
                return self._run_command(settings, start)
        except StorageUnavailable as error:
            message = f"{error} The node's checkpoints are in {folder} on {socket.gethostname()}"
            return {"exit_code": 1}, Failure(Cause.UNFIT, message)

    def _run_command(self, settings: CommandSettings, start: Mapping[str, Any]) -> End:
        """Run this node's processes. The first reason to stop terminates all of them, and is the result."""
        arguments, environments = expand_arguments(settings), build_environments(settings, start, self._address)
        with ExitStack() as stack:
            running = {}
            for rank, environment in environments.items():
                on_line = partial(self._print_line, f"[rank {rank}] " if len(environments) > 1 else "")
                try:
                    command = SupervisedCommand(arguments, env=environment, grace_s=start[GRACE], on_line=on_line)
                except OSError as error:
                    return _describe_start_error(arguments[0], error)
                running[rank] = stack.enter_context(command)
            return self._wait(running, start)

    def _wait(self, running: dict[int, SupervisedCommand], start: Mapping[str, Any]) -> End:
        end: End | None = None
        while running and not self._session.ended:
            next(iter(running.values())).wait(POLL_S)
            exits = {rank: found for rank, command in running.items() if (found := command.wait(0)) is not None}
            for rank, found in exits.items():
                del running[rank]
                if found.killed and end is not None:
                    message = (
                        f"rank {rank} was killed {start[GRACE]:g} s after SIGTERM; raise command.grace_s to give it "
                        "more time to exit"
                    )
                    self._print_line("warning: ", "stderr", message)
            if end is None and (end := self._find_reason_to_stop(exits, bool(running), start["start"])) is not None:
                for command in running.values():
                    command.terminate()
        return end or ({}, Failure(Cause.PREEMPTED, "the engine disconnected") if running else None)

    def _find_reason_to_stop(self, exits: Mapping[int, CommandExit], running: bool, start: int) -> End | None:
        if self._is_draining or self._evicted.is_set() or (running and self._session.interrupted()):
            return {}, Failure(Cause.PREEMPTED, "the command was stopped with SIGTERM")
        for rank, found in exits.items():
            if found.code:
                return self._describe_exit(rank, found)
        if running and self._terminated_start == start:
            return {}, Failure(Cause.CANCELLED, "the command ended on another node")
        return None

    def _describe_exit(self, rank: int, found: CommandExit) -> End:
        single = self._settings.nodes * self._settings.ranks == 1
        message = f"{'the command' if single else f'rank {rank} on {socket.gethostname()}'} {found.describe()}"
        if found.code == -signal.SIGKILL:
            message += ", perhaps because the node ran out of memory"
        elif found.tail:
            message += f": {found.tail[-1].strip()}"
        code = found.code if found.code > 0 else SIGNALED - found.code
        return {"exit_code": code}, Failure(Cause.USER_ERROR, message, "\n".join(found.tail))

    def _print_line(self, prefix: str, stream: str, line: str) -> None:
        with self._printing:
            getattr(sys, stream).write(f"{prefix}{line}\n")


def _describe_start_error(program: str, error: OSError) -> End:
    missing = error.errno == errno.ENOENT
    message = f"the program {program!r} cannot be started on {socket.gethostname()}: {error.strerror}"
    if program.endswith(".py"):
        message += f". Start it as: python {program}"
    elif missing and (" " in program or "=" in program):
        message += ". The command is not run by a shell: give each argument separately, or start the command with sh -c"
    return {"exit_code": NOT_FOUND if missing else NOT_EXECUTABLE}, Failure(Cause.UNFIT, sanitize_text(message))
