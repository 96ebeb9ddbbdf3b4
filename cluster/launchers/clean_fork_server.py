"""The trusted fork server whose imports the confined runs on a host share. Each of them gets a confined copy."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from ripieno.cluster.child_process_entry_points import make_pythonpath_env
from ripieno.cluster.confinement.landlock import restrict_self
from ripieno.cluster.confinement.sandbox import Sandbox
from ripieno.cluster.confinement.variables import select_variables
from ripieno.cluster.forkserver.client import ForkServer, ForkServerUnavailable, Inheritance
from ripieno.cluster.forkserver.daemonization import run_server


class CleanForkServer:
    """A controller's clean server. It starts when it is first needed."""

    def __init__(self, modules: Sequence[str], environment: Mapping[str, str], homes: Path) -> None:
        self._modules, self._environment, self._homes = modules, environment, homes.absolute()
        self._server: ForkServer | None = None
        self._listed: Sequence[str] = ()
        self._held = ExitStack()

    def warm_up(self, listed: Sequence[str]) -> ForkServer:
        """Start the server, or replace it if the operator lists other variables now, and return it."""
        if self._server is None or listed != self._listed:
            self.close()
            self._server, self._listed = ForkServer.new(self._modules, self._environment), listed
            with suppress(OSError, ForkServerUnavailable):  # reported when the first run starts
                self._held.enter_context(self._server.acquire(self.make_inheritance()))
        return self._server

    def make_inheritance(self) -> Inheritance:
        return make_clean_inheritance(self._listed, self._homes)

    def close(self) -> None:
        self._held.close()


def make_clean_inheritance(listed: Sequence[str], homes: Path) -> Inheritance:
    """Return a clean server's variables: those that runs get, and a HOME beside the users'. Raises OSError."""
    (home := homes / "fork-server").mkdir(mode=0o700, parents=True, exist_ok=True)
    return Inheritance(select_variables(os.environ, listed) | make_pythonpath_env() | {"HOME": str(home)})


def copy_server(clean: ForkServer, sandbox: Sandbox, variables: Mapping[str, str], listener: int, folder: Path) -> None:
    """Have a clean server fork a confined copy of itself. Raises OSError, ForkServerUnavailable or ChildEnded."""
    clean.fork(
        f"{__name__}:serve_as_copy",
        json.dumps([str(folder), {**variables, **clean.environment}]),
        name="forkserver",
        path=sys.path,
        folder="/",
        streams=(listener, sandbox.ruleset, 2),
        outlives=True,
        inheritance=make_clean_inheritance(sandbox.confinement.variables, sandbox.home.parent),
    ).detach()


def serve_as_copy(argument: str) -> None:
    """The entry point for `copy_server`. Its first two streams are the listening socket and the rules."""
    folder, variables = json.loads(argument)
    restrict_self(1)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None
    listener = os.dup(0)
    with Path(os.devnull).open() as devnull:
        os.dup2(devnull.fileno(), 0)
    run_server(listener, folder, ())
