"""The place of a confined member on its node. The actor that makes it keeps its own variables and import path."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from secrets import token_hex
from threading import Thread
from typing import Any, NamedTuple

import msgspec

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.confinement.landlock import restrict_self
from ripieno.cluster.confinement.rules import Confinement
from ripieno.cluster.confinement.sandbox import Sandbox, open_sandbox
from ripieno.cluster.forkserver.client import ForkServer, Inheritance
from ripieno.cluster.launchers.clean_fork_server import copy_server, make_clean_inheritance
from ripieno.cluster.launchers.code_shipping import find_project, relocate, unpack_code
from ripieno.cluster.launchers.process_forking import Place
from ripieno.cluster.launchers.service_connection import ServiceAddress
from ripieno.cluster.pickled_messages import accept_other_releases
from ripieno.cluster.runtime_environment import CLUSTER_VARIABLE, CONFINED_VARIABLE, RunEnvironment

REQUEST_VARIABLE = "RIPIENO_LAUNCHER_REQUEST"
"""Environment variable of a launcher service, with its `ServiceRequest`."""


@accept_other_releases
@dataclass(frozen=True, slots=True)
class ConfinedRun:
    """The limits of a run's members, its own variables and packages, and its controller's clean fork server."""

    confinement: Confinement
    environment: RunEnvironment
    clean_server: ForkServer | None = None

    def find_server_to_copy(self, wanted: ForkServer) -> ForkServer | None:
        """Return the clean server if it has imported what this one would, with the same variables."""
        clean = self.clean_server
        is_alike = clean and ([*clean.modules], clean.environment) == ([*wanted.modules], wanted.environment)
        return clean if is_alike and not self.environment.key else None


class ServiceRequest(NamedTuple):
    """A launcher service's address, and its part of each `ConfinedRun`."""

    address: ServiceAddress
    confinement: Confinement
    clean_server: ForkServer | None


@contextmanager
def listen_for_launchers(
    sandbox: Sandbox, cluster: str, clean_server: ForkServer | None
) -> Iterator[tuple[socket.socket, ServiceRequest]]:
    """Yield the socket on which a run's processes ask for a launcher service."""
    path = sandbox.sockets / f"launcher-{token_hex(4)}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        yield (
            listener,
            ServiceRequest(ServiceAddress(str(path), token_hex(16), cluster), sandbox.confinement, clean_server),
        )


@contextmanager
def prepare_confined_member(
    run: ConfinedRun, server: ForkServer, path: Sequence[str], code: Mapping[str, Any]
) -> Iterator[Place]:
    """Yield a member's place. Its script may start runs of its own.

    Raises:
        OSError, CodeUnavailable, ForkServerUnavailable: The member cannot start.
    """
    clean = run.find_server_to_copy(server)
    with (
        open_sandbox(run.confinement) as sandbox,
        unpack_code(code, sandbox.temporary) as copies,
        listen_for_launchers(sandbox, os.environ[CLUSTER_VARIABLE], run.clean_server) as (listener, request),
        clean.acquire(make_clean_inheritance(run.confinement.variables, sandbox.home.parent))
        if clean
        else nullcontext(),
    ):
        local_path = [*dict.fromkeys([*(relocate(folder, copies) for folder in path), *sandbox.python_path])]
        variables = sandbox.build_environment()
        packages = run.environment.packages
        if run.environment.key:
            replace(run.environment, packages=relocate(packages, copies)).activate(variables)
        variables |= {**request.address.to_variables(), CONFINED_VARIABLE: str(sandbox.temporary)}
        project = find_project({folder: copy for folder, copy in copies.items() if folder != packages})
        Thread(target=_start_services, args=(listener, request), name="launcher services", daemon=True).start()
        try:
            fork = partial(copy_server, clean, sandbox, variables) if clean else None
            inheritance = Inheritance(variables, partial(restrict_self, sandbox.ruleset), fork)
            yield Place(local_path, project or str(sandbox.temporary), inheritance)
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _start_services(listener: socket.socket, request: ServiceRequest) -> None:
    variables = os.environ | make_pythonpath_env() | {REQUEST_VARIABLE: msgspec.json.encode(request).decode()}
    variables.pop("RAY_JOB_ID", None)  # it is a driver of its own
    command = make_python_command("ripieno.cluster.launchers.launcher_service")
    with suppress(OSError):  # the member has ended
        while True:
            with listener.accept()[0] as connection:
                subprocess.Popen(command, stdin=connection.fileno(), env=variables, cwd="/")
