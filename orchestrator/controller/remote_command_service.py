"""Commands that the controller runs for users who cannot read its state folder.

Each is the ordinary CLI command in a subprocess, so the controller's process never runs users' code.
"""
# ruff: noqa: N802 (gRPC method names)

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Lock, Timer
from typing import NamedTuple

import grpc
import msgspec

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.launchers.confined_start import Start, make_confined_command
from ripieno.orchestrator.controller.auth import Caller, Role
from ripieno.orchestrator.controller.rpc_authorization import GuardedService, require_role
from ripieno.orchestrator.controller.run_confinement import RunConfinement
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.run_submission import make_secrets_environment
from ripieno.orchestrator.engine.storage.outside_links import OUTPUTS, OutsideLink, require_no_outside_links
from ripieno.orchestrator.engine.storage.run_folder import STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.engine.storage.run_lookup import DEFAULT_STATE, LAST, NoSuchRun, find_run
from ripieno.orchestrator.runs.client.credentials_file import VARIABLE
from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused
from ripieno.orchestrator.runs.replay.artifact_download import is_mlflow_reference
from ripieno.protos import controller_pb2 as pb

OUTPUT = "ripieno-command-output"
"""The file or folder that a command writes, in its temporary working directory."""

MAX_COMMANDS, MAX_PER_USER, MAX_WITH_CODE = 6, 2, 2
"""Commands at once: in total (each holds a server thread), of one user, and those that run a task.

One user gets only one of the last kind.
"""

TIME_LIMIT_S = 3600.0
"""Time after which a command is killed. The transfer of its files does not count."""

STALL_S = 300.0
"""Time after which a call is canceled if its client does not read the next response."""

MAX_ARGUMENTS = 100
CHUNK_BYTES = 1 << 20
POLL_S = 1.0


class Command(NamedTuple):
    """The permitted uses of a CLI command by remote users.

    Attributes:
        options: Allowed options.
        fixed: Arguments that follow the runs.
        runs_code: It executes the run's code with the run's secrets, so only the owner and operators may use it.
        audited: It runs code, or hands out code or weights.
        private_effect: What else it does to a run that only the owner and operators may do.
    """

    options: Sequence[str] = ()
    fixed: Sequence[str] = ()
    runs_code: bool = False
    audited: bool = True
    private_effect: str = ""


COMMANDS = {
    "list": Command(("--where", "--best", "--all", "--json"), audited=False),
    "show": Command(("--why", "--all", "--advice", "--json"), audited=False),
    "diff": Command(("--json",), audited=False),
    "files": Command(("--json",), audited=False),
    "report": Command(fixed=("--to", OUTPUT), audited=False),
    "bundle": Command(fixed=("--to", OUTPUT)),
    "download": Command(fixed=(OUTPUT, "--link")),
    "stacks": Command(private_effect="inspects the processes"),
    "steer": Command(
        ("--finish", "--no-confirm", "--trials", "--budget-s", "--stop-trial", "--add"),
        private_effect="changes the search",
    ),
    "export": Command(fixed=(OUTPUT,), runs_code=True),
    "replay": Command(("--json",), runs_code=True),
    "track sync": Command(runs_code=True),
}


class _Slots:
    """The commands in progress. Thread-safe."""

    def __init__(self) -> None:
        self._taken: list[tuple[str, bool]] = []
        self._lock = Lock()

    @contextmanager
    def hold(self, user: str, runs_code: bool) -> Iterator[bool]:
        """Hold a slot during the block if one is free, and yield whether it was."""
        with self._lock:
            free = (
                len(self._taken) < MAX_COMMANDS
                and sum(other == user for other, _ in self._taken) < MAX_PER_USER
                and not (runs_code and (user, True) in self._taken)
                and not (runs_code and sum(code for _, code in self._taken) >= MAX_WITH_CODE)
            )
            if free:
                self._taken.append((user, runs_code))
        try:
            yield free
        finally:
            if free:
                with self._lock:
                    self._taken.remove((user, runs_code))


class CommandService(GuardedService):
    """The RPC handler for commands."""

    _tracking: str | None
    _confinement: RunConfinement
    _slots = _Slots()

    def Execute(self, request: pb.ExecuteRequest, context: grpc.ServicerContext) -> Iterator[pb.ExecuteResponse]:
        with closing(self._execute(request, context)) as responses:
            for response in responses:
                timer = Timer(STALL_S, context.cancel)
                timer.daemon = True
                timer.start()
                try:
                    yield response
                finally:
                    timer.cancel()

    @require_role(Role.VIEW, audited=False, action=lambda request: request.command[:20])
    def _execute(self, request: pb.ExecuteRequest, caller: Caller) -> Generator[pb.ExecuteResponse]:
        command = COMMANDS.get(request.command)
        if command is None or any(word.partition("=")[0] not in command.options for word in request.options):
            raise Refused(
                "the controller does not support this command; install the same Ripieno version on the client and the "
                "controller"
            )
        if len(request.runs) + len(request.options) > MAX_ARGUMENTS:
            raise Refused(f"a command may have at most {MAX_ARGUMENTS} arguments")
        environment = {"MLFLOW_TRACKING_URI": self._tracking} if self._tracking else {}
        confined = None
        if request.command == "download" and len(request.runs) == 1 and is_mlflow_reference(request.runs[0]):
            runs = [*request.runs]
        else:
            runs = [self._resolve_run(name, caller) for name in request.runs]
            for run in runs:
                require_no_outside_links(self._queue.state / run, () if command.audited else OUTPUTS)
            for run in runs if command.audited else ():
                entry = self._find_owner_entry(run)
                if command.runs_code or command.private_effect:
                    _require_owner(request.command, run, entry, caller)
                environment |= make_secrets_environment(self._queue.folder, entry.run) if entry else {}
                if command.runs_code and entry and self._confinement.applies_to(entry):
                    confined = self._confinement.describe(entry, environment)
        words = [*request.command.split(), *runs, *command.fixed, *request.options]
        if command.audited:
            self.users.audit_action(caller.user, request.command, " ".join(runs))
        return self._stream(words, environment, request.target, caller.user, command.runs_code, confined)

    def _resolve_run(self, name: str, caller: Caller) -> str:
        """Return the full name of a run that has started. `last` is the caller's latest submission."""
        entry = self._queue.find_latest(caller.user) if name == LAST else self._queue.find(name)
        if entry is None and name == LAST:
            raise NotSubmitted(
                f"{caller.user} has submitted no run to this controller; give a run's name instead of `{LAST}`"
            )
        if entry is None:
            try:
                return find_run(self._queue.state, name).name
            except NoSuchRun as missing:
                raise NotSubmitted(str(NoSuchRun(name, "the controller's queue", missing.known))) from None
        if not RunFolder(self._queue.state / entry.run).journal.exists():
            raise Refused(f"run {entry.run} has not started: it is {entry.status}; see `ripieno show {entry.run}`")
        return entry.run

    def _find_owner_entry(self, run: str) -> Entry | None:
        """Return the entry of a run or of its chain, or None if the run was not submitted."""
        stage = STAGE_NAME_PATTERN.fullmatch(run)
        return self._queue.find(run) or (self._queue.find(stage["chain"]) if stage else None)

    def _stream(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        target: str,
        user: str,
        runs_code: bool,
        confined: Start | None,
    ) -> Generator[pb.ExecuteResponse]:
        """Yield a command's output, then its files, then its exit code. `target` is the user's name for `OUTPUT`."""
        with self._slots.hold(user, runs_code) as free:
            if not free:
                yield pb.ExecuteResponse(busy=True)
                return
            with TemporaryDirectory(prefix="ripieno-command-", ignore_cleanup_errors=True) as name:
                folder = Path(name, "work")
                folder.mkdir()
                (folder / DEFAULT_STATE).symlink_to(self._queue.state)  # so that suggested commands have no --state
                deadline_s = time.monotonic() + TIME_LIMIT_S
                with _start(words, folder, environment, confined) as process:
                    for stream, text in _read_output(process):
                        shown = text.replace(OUTPUT.encode(), target.encode())
                        yield (
                            pb.ExecuteResponse(stdout=shown) if stream == "stdout" else pb.ExecuteResponse(stderr=shown)
                        )
                        if time.monotonic() > deadline_s:
                            message = (
                                f"\nthe command was stopped at the controller's time limit of {TIME_LIMIT_S / 60:g} "
                                "minutes; ask an operator to run it on the controller's machine\n"
                            )
                            yield pb.ExecuteResponse(stderr=message.encode(), exit_code=1)
                            return
                    code = process.wait()
                yield from () if code else _read_files(folder / OUTPUT, folder.resolve() if confined else Path("/"))
                yield pb.ExecuteResponse(exit_code=code)


def _require_owner(command: str, run: str, entry: Entry | None, caller: Caller) -> None:
    if caller.role < Role.OPERATE and (caller.role < Role.SUBMIT or entry is None or entry.user != caller.user):
        effect = COMMANDS[command].private_effect or "executes the code"
        raise Refused(
            f"permission denied: `{command}` {effect} of {run}. That needs the `submit` role for your own "
            f"runs and the `operate` role for other users' runs; {caller.user} has role {caller.role.name.lower()}"
        )


@contextmanager
def _start(
    words: Sequence[str], folder: Path, environment: Mapping[str, str], confined: Start | None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `ripieno` during the block, which also ends when the client disconnects."""
    inherited = {name: value for name, value in os.environ.items() if name != VARIABLE}
    command = make_python_command("ripieno", *words)
    if confined is not None:
        limits = replace(confined.confinement, write=[*confined.confinement.write, str(folder)])
        file = folder.with_name("limits")
        file.write_bytes(msgspec.json.encode(confined._replace(confinement=limits)))
        command, environment = make_confined_command(file, *command), {}  # the file has the run's variables
    with subprocess.Popen(
        command,
        cwd=folder,
        env={**inherited, **make_pythonpath_env(), **environment, "XDG_STATE_HOME": str(folder)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def _read_output(process: subprocess.Popen[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield ("stdout" or "stderr", data) until the process exits. Empty data lets gRPC notice a closed connection."""
    assert process.stdout is not None
    assert process.stderr is not None
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ, "stdout")
        selector.register(process.stderr, selectors.EVENT_READ, "stderr")
        while True:
            ended = process.poll() is not None
            ready = selector.select(POLL_S if selector.get_map() else 0.05)
            if ended and not ready:  # a daemon that it started may keep the pipes open
                return
            for key, _ in ready:
                if not (data := os.read(key.fd, CHUNK_BYTES)):
                    selector.unregister(key.fileobj)
                yield key.data, data
            if not ready:
                yield "stdout", b""


def _read_files(output: Path, allowed: Path) -> Iterator[pb.ExecuteResponse]:
    for path in filter(Path.is_file, [output, *sorted(output.rglob("*"))]):
        if not path.resolve().is_relative_to(allowed):
            yield pb.ExecuteResponse(stderr=f"{OutsideLink(path.name)}\n".encode())
            continue
        yield pb.ExecuteResponse(file=str(path.relative_to(output)))
        with path.open("rb") as file:
            while data := file.read(CHUNK_BYTES):
                yield pb.ExecuteResponse(data=data)
