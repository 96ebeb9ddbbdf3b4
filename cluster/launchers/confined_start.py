"""The step in which a trusted process becomes a confined one, and leaves a trusted child to serve its calls to Ray.

As `python -m ripieno.cluster.launchers.confined_start FILE COMMAND…`, it reads a `Start` from the file, and then
executes the command.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.child_process_entry_points import make_python_command
from ripieno.cluster.confinement.landlock import restrict_self
from ripieno.cluster.confinement.rules import Confinement
from ripieno.cluster.confinement.sandbox import open_sandbox
from ripieno.cluster.forkserver.client import FORK_SERVER_ENV, ForkServer, Inheritance
from ripieno.cluster.forkserver.server import name_process
from ripieno.cluster.launchers.clean_fork_server import copy_server
from ripieno.cluster.launchers.confined_members import ServiceRequest, listen_for_launchers
from ripieno.cluster.launchers.launcher_service import serve_connection

MODULE = "ripieno.cluster.launchers.confined_start"
POLL_S = 0.2


class Start(NamedTuple):
    """A process's limits, its own variables, and the folders that follow its host's in PYTHONPATH."""

    confinement: Confinement
    variables: Mapping[str, str]
    path: tuple[str, ...] = ()


def make_confined_command(file: Path, *command: str) -> list[str]:
    """Return the command that runs another with the `Start` in a file, which must be hidden from it."""
    return make_python_command(MODULE, str(file), *command)


def confine_this_process(
    start: Start,
    cluster: str,
    read_secrets: Callable[[], Mapping[str, str]] = dict,
    clean_server: ForkServer | None = None,
) -> socket.socket | None:
    """Confine this process, which must have one thread, and replace its variables.

    Args:
        cluster: The address of the controller's Ray cluster, or "".
        read_secrets: Returns the further variables that the service needs. Only the child calls it.
        clean_server: The fork server whose child this process is. It inherits a confined copy in its place.

    Returns:
        A socket that keeps that copy alive.

    Raises:
        OSError, ForkServerUnavailable: This process must end.
    """
    tempfile.tempdir = None  # a fork server has its own
    with ExitStack() as stack:
        sandbox = stack.enter_context(open_sandbox(start.confinement))
        listener, request = stack.enter_context(listen_for_launchers(sandbox, cluster, clean_server))
        parent = os.getpid()
        if not os.fork():
            _keep_sandbox(stack, listener, request, parent, read_secrets)
        variables = sandbox.build_environment() | {**start.variables}
        variables["PYTHONPATH"] = os.pathsep.join([*sandbox.python_path, *start.path])
        if cluster:
            variables |= {"RAY_ADDRESS": cluster, **request.address.to_variables()}
        held = None
        if clean_server is not None:
            own = ForkServer.new(clean_server.modules, clean_server.environment)
            held = own.acquire(Inheritance(variables, fork=partial(copy_server, clean_server, sandbox, variables)))
            variables[FORK_SERVER_ENV] = json.dumps(asdict(own))
        restrict_self(sandbox.ruleset)
        _warn_of_unusable_paths(start.confinement)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None
    sys.path[:] = variables["PYTHONPATH"].split(os.pathsep)
    return held


def _warn_of_unusable_paths(confinement: Confinement) -> None:
    for key, paths in (("read_paths", confinement.shared_read), ("write_paths", confinement.shared_write)):
        for path in paths:
            if problem := _explain_unusable(path):
                message = f"{path}, in the policy's isolation.{key}, {problem}"
                print(Warn.UNUSED.line(message), file=sys.stderr, flush=True)


def _explain_unusable(path: str) -> str:
    """Return why this process, once it is confined, lacks rights for a listed path, or ""."""
    if not os.path.exists(path):  # noqa: PTH110 - it may be out of reach
        return f"does not exist on {socket.gethostname()}; it counts only elsewhere"
    with suppress(OSError):
        try:
            os.scandir(path).close()
        except PermissionError:
            return (
                "cannot be listed or get new entries, so patterns such as * match nothing there. That happens if it "
                "contains a private or hidden folder, such as the state folder; use its subfolders instead"
            )
    return ""


def _keep_sandbox(
    sandbox: ExitStack,
    listener: socket.socket,
    request: ServiceRequest,
    parent: int,
    read_secrets: Callable[[], Mapping[str, str]],
) -> NoReturn:
    """Fork a service for each connection while the parent lives, and then remove its temporary folder."""
    try:
        os.setsid()  # a signal to the parent's group must not end its members before it has saved
        os.chdir("/")  # Ray puts a driver's folder on its workers' import path
        name_process("ray launcher")
        os.environ.update(read_secrets())
        listener.settimeout(POLL_S)
        while os.getppid() == parent:
            with suppress(TimeoutError), listener.accept()[0] as connection:
                if not os.fork():
                    serve_connection(connection, request)
            with suppress(ChildProcessError):
                os.waitpid(-1, os.WNOHANG)
        with suppress(ChildProcessError):
            while os.wait():
                pass
        sandbox.close()
    finally:
        os._exit(0)


def main(file: str, *command: str) -> NoReturn:
    try:
        start = msgspec.json.decode(Path(file).read_bytes(), type=Start)
        confine_this_process(start, os.environ.get("RAY_ADDRESS", ""))
    except OSError as error:
        sys.exit(f"error: {socket.gethostname()} cannot confine the run: {error}")
    os.execv(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
