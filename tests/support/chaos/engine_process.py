"""The real command line, with workers started without Ray."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import ripieno.orchestrator.runs.lifecycle.start_and_resume
from ripieno.cluster.launchers import Member, Watcher
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.worker_launch import OpenPool, open_remote_pool
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.chaos.task import MEMBER
from tests.support.fork_server import get_fork_server

LOOPBACK = "127.0.0.1"
REMOTE = "worker-1"
"""This worker connects over TCP through the proxy, as if from another host."""


class ProxiedLauncher(LocalProcesses):
    """A launcher that starts only some members, and routes the remote one through a proxy.

    It writes the engine's address to `folder`/engine and the settings for external workers to `folder`/guest. `setup`
    has the proxy's address and the names of the members to launch.
    """

    def __init__(self, folder: Path, setup: Mapping[str, Any]) -> None:
        super().__init__(
            get_fork_server() if setup["host"] == LOOPBACK else None
        )  # the fork server runs on the test's host
        self._folder, self._setup = folder, setup

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        settings = WorkerSettings.from_json(members[-1].argument)
        (self._folder / "engine").write_text(settings.endpoint.address)
        guest = self._folder / "guest"
        guest.touch(0o600)
        guest.write_text(settings.to_json())
        launched = [self._configure(member) for member in members if member.name in self._setup["launched"]]
        super().set_members(launched, watcher)

    def _configure(self, member: Member) -> Member:
        settings = WorkerSettings.from_json(member.argument)
        if member.name == REMOTE:
            endpoint = replace(settings.endpoint, address=self._setup["proxy"])
            settings = replace(settings, endpoint=endpoint, share=False)
        return replace(member, argument=settings.to_json(), environment={**member.environment, MEMBER: member.name})


def make_pool_opener(folder: Path) -> OpenPool:
    """Return a pool opener that uses `ProxiedLauncher`, as configured by `folder`/place.json."""
    setup = json.loads((folder / "place.json").read_text())

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, ProxiedLauncher(folder, setup), host=setup["host"])

    return open_pool


def command(argument: str) -> None:
    """Run the CLI. `argument` is a JSON list of the folder and the command's arguments."""
    folder, *words = json.loads(argument)
    Prestart.begin = lambda self, spec: None  # type: ignore[method-assign]
    ripieno.orchestrator.runs.lifecycle.start_and_resume.make_ray_pool_opener = lambda *_: make_pool_opener(
        Path(folder)
    )
    sys.argv = ["ripieno", *words]
    app()
