"""The controller of `ripieno submit --local`. All its processes end with the command, even if that is killed."""

from __future__ import annotations

import fcntl
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from hashlib import sha256
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.subprocess_supervision import SupervisedCommand
from ripieno.orchestrator.controller.auth import UserStore
from ripieno.orchestrator.controller.leader_election import acquire_leadership
from ripieno.orchestrator.controller.run_deletion import delete_runs
from ripieno.orchestrator.controller.run_queue import NO_PLACEMENT, Queue
from ripieno.orchestrator.engine.storage.run_lookup import remember_state_folder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, write_durably
from ripieno.orchestrator.errors import BadInput, RipienoError
from ripieno.orchestrator.runs.client.controller_client import POLL_S, Client
from ripieno.orchestrator.runs.client.credentials_file import (
    TEMPORARY_LOCK,
    VARIABLE,
    Access,
    ControllerUnreachable,
    get_local_access_file,
)
from ripieno.orchestrator.runs.client.run_status import DesiredState, Status
from ripieno.orchestrator.runs.client.submission import Draft, make_run_name
from ripieno.orchestrator.runs.location.decision import find_command_cluster
from ripieno.orchestrator.runs.preflight.check_environment import WORKING_DIR_COPIES, check_job_state

UNFINISHED = "unfinished"
"""The subfolder of the controller's folder that holds the name of each submission that is not done."""

LOG = "controller.log"
RESPONSE_S = 180.0
EXIT_S = 10.0
"""Time in which an idle controller and its Ray instance may exit before they are killed."""


class TemporaryController(NamedTuple):
    """A running controller, and the name of its submission, which is stored in `name_file`."""

    client: Client
    name: str
    name_file: Path

    def forget_name(self) -> None:
        """Let the same command start new runs next time."""
        for file in self.name_file.parent.iterdir():  # an edited spec gives the submission a second file
            if file.read_text() == self.name:
                file.unlink()


class _SupervisingClient(Client):
    """A client that does not wait for a successor if the controller's process has ended."""

    def __init__(self, state: Path, process: SupervisedCommand) -> None:
        super().__init__(state, access=get_local_access_file(state))
        self._process = process

    def _call_with_failover(self, call: str, message: Any) -> Any:
        deadline_s = time.monotonic() + RESPONSE_S
        log = self._file.with_name(LOG)
        while time.monotonic() < deadline_s:
            with suppress(ControllerUnreachable):
                return super()._call_with_failover(call, message)
            if ended := self._process.wait(POLL_S):
                output = f": {ended.tail[-1].rstrip('.')}" if ended.tail and ended.code > 0 else ""
                raise RipienoError(
                    f"the temporary controller {ended.describe()}{output}. Its log is {log}. "
                    "The same command continues any runs that had started."
                )
        self._process.kill()
        raise RipienoError(f"the temporary controller did not respond within {RESPONSE_S:g} s. Its log is {log}.")


@contextmanager
def start_temporary_controller(state: Path, drafts: Sequence[Draft], name: str | None) -> Iterator[TemporaryController]:
    """Run a controller during the context, and pause its unfinished runs at the end.

    Args:
        drafts: The runs, which identify the submission.
        name: The submission's name. Default: that of the same submission if it is unfinished, or else a new one.

    Raises:
        BadInput: The state folder is unusable, or belongs to another controller.
    """
    for violation in check_job_state(drafts[0].spec):
        raise BadInput(violation.message)
    access_file = get_local_access_file(state)
    with _take_queue(state) as queue, _remember_name(queue, drafts, name) as name_file:
        name = name_file.read_text()
        remember_state_folder(state)
        access_file.unlink(missing_ok=True)
        try:
            with _start_process(queue) as process:
                client = _SupervisingClient(state, process)
                try:
                    client.cluster()  # waits until the controller listens
                    yield TemporaryController(client, name, name_file)
                finally:
                    if access_file.exists() and process.wait(0) is None:
                        _pause_all(client, name)
                    process.terminate()
                    process.wait()
        finally:
            access_file.unlink(missing_ok=True)  # other commands then do not look for a controller


@contextmanager
def _remember_name(queue: Queue, drafts: Sequence[Draft], name: str | None) -> Iterator[Path]:
    """Yield the file with a submission's name. If the submission is refused, the file is restored."""
    folders = [Path.cwd(), *(draft.folder for draft in drafts)]
    lasting = [folder for folder in folders if WORKING_DIR_COPIES not in pairwise(folder.parts)]
    identity = repr([lasting, [(draft.run, draft.source.data) for draft in drafts]])
    file = queue.folder / UNFINISHED / sha256(identity.encode()).hexdigest()
    earlier = file.read_text() if file.exists() else ""
    if earlier and not name:
        print(f"continuing {earlier}; to start afresh instead, pass a new --name", file=sys.stderr, flush=True)
    _write_name(file, name or earlier or make_run_name())
    try:
        yield file
    except BadInput:
        if earlier:
            _write_name(file, earlier)
        else:
            file.unlink()
        raise


def _write_name(file: Path, name: str) -> None:
    with private_files():
        file.parent.mkdir(exist_ok=True)
        write_durably(file, [name.encode()])


@contextmanager
def _take_queue(state: Path) -> Iterator[Queue]:
    """Open a queue that no other controller uses, and exclude other temporary controllers. Raises BadInput."""

    def refuse(problem: str = "a controller is already running", fix: str = "omit --local to use it") -> NoReturn:
        raise BadInput(f"{problem} for {state}; {fix}, or pass another folder as --state")

    if os.environ.get("RIPIENO_DATABASE"):
        raise BadInput("--local keeps its queue in the state folder; unset RIPIENO_DATABASE, or omit --local")
    access_file = get_local_access_file(state)
    with private_files():
        access_file.parent.mkdir(parents=True, exist_ok=True)
        lock = access_file.with_name(TEMPORARY_LOCK).open("ab")
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            refuse("another `ripieno submit --local` is already running", "wait until it has ended")
        with suppress(ControllerUnreachable):  # first, as opening the queue would migrate it under an older controller
            Client(state, access=access_file).cluster()
            refuse()
        queue = Queue(state.resolve())
        with acquire_leadership(queue, refuse):
            *_, token = UserStore(queue).identity()
            with suppress(ControllerUnreachable):
                if Access.read(access_file).token != token:
                    refuse("a controller with its own database is responsible")
            _pause_abandoned(queue)
        yield queue


def _pause_abandoned(queue: Queue) -> None:
    """Pause the runs of a temporary controller that was killed. Raises BadInput if other runs would start."""
    prefixes = tuple(f"{file.read_text()}-" for file in (queue.folder / UNFINISHED).glob("*"))
    active = [entry.run for entry in queue.open() if entry.wish is DesiredState.RUN and entry.attachment is None]
    if others := [run for run in active if not f"{run}-".startswith(prefixes)]:
        raise BadInput(
            f"the queue in {queue.state} has unfinished runs of another controller, such as {others[0]}. Start that "
            "controller again and omit --local, or pass --state FOLDER"
        )
    for run in active:
        queue.set_desired_state(run, DesiredState.PAUSE, time.time())


@contextmanager
def _start_process(queue: Queue) -> Iterator[SupervisedCommand]:
    address = find_command_cluster()
    place = f"the Ray cluster at {address}" if address else "this machine"
    print(f"starting a temporary controller for {place}", file=sys.stderr, flush=True)
    words = ["controller", "--state", str(queue.state), *([] if address else ["--local"])]
    inherited = {name: value for name, value in os.environ.items() if name != VARIABLE}
    inherited.setdefault("RAY_worker_niceness", "0")  # at Ray's 15, workers starve beside other busy programs
    with private_files():
        log = (queue.folder / LOG).open("a", encoding="utf-8")
    with (
        log,
        SupervisedCommand(
            make_python_command("ripieno", *words),
            env={**inherited, **make_pythonpath_env()},
            grace_s=EXIT_S,
            on_line=lambda _, line: print(line, file=log, flush=True),
        ) as process,
    ):
        yield process


def _pause_all(client: Client, name: str) -> None:
    """Pause the unfinished runs, and wait until they have saved their state. A script's own runs stop with it."""
    runs = [run for run in client.runs() if not run.parent]
    for run in runs:
        client.pause(run.run)
        if run.status is not Status.PAUSED and not f"{run.run}-".startswith(f"{name}-"):
            print(f"pausing {run.run} too, as its controller ends; resume it under another one", file=sys.stderr)
    if any(run.status is Status.RUNNING for run in runs):
        print("saving the runs. Interrupt again to exit immediately.", file=sys.stderr, flush=True)
    names = [run.run for run in runs]
    while any(run.status in (Status.WAITING, Status.RUNNING, Status.STOPPING) for run in client.describe(names)):
        time.sleep(POLL_S)


def delete_without_controller(state: Path, names: Sequence[str], *, check_registry: bool) -> Mapping[str, str]:
    """Delete runs whose temporary controller has ended, also paused ones. Return why each of the others was kept."""
    with _take_queue(state) as queue:
        for entry in queue.open():
            if entry.run in names and entry.wish is DesiredState.PAUSE:
                queue.set_desired_state(entry.run, DesiredState.CANCEL, time.time())
                queue.change(entry.run, status=Status.CANCELLED, placement=NO_PLACEMENT)
        return delete_runs(queue, names, check_registry=check_registry)
