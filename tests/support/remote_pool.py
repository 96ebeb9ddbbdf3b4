"""A RemotePool of child processes that run trivial work without torch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar

from ripieno.cluster.launchers import Launcher, Member
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.core.messages import Assignment, Event, Place, Ref, Result, Work
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.testing.local_launcher import LocalProcesses
from tests.contract.test_pools import History
from tests.support.fork_server import get_fork_server

ENTRY = "tests.support.remote_worker:serve"
EventT = TypeVar("EventT", bound=Event)


def members(names: Sequence[str], endpoint: SessionCredentials, *, share: bool = True) -> list[Member]:
    return [Member(name, ENTRY, WorkerSettings(endpoint, name, share=share).to_json()) for name in names]


class OwnedPool(RemotePool):
    """A pool that creates and removes its shared folder, as an engine would."""

    def __init__(self, path: Path, **options: Any) -> None:
        self.folder = SharedFolder(path, create=True)
        super().__init__("r-test", path, **options)

    def close(self) -> None:
        super().close()
        self.folder.close()


def open_pool(
    path: Path, names: Sequence[str], *, launcher: Launcher | None = None, share: bool = True, **options: Any
) -> OwnedPool:
    """Start a pool. Without `share`, workers connect over TLS as if they were on another host."""
    pool = OwnedPool(
        path, host="" if share else "127.0.0.1", launcher=launcher or LocalProcesses(get_fork_server()), **options
    )
    pool.set_members(members(names, pool.endpoint, share=share))
    return pool


class PoolHarness:
    """A pool and its event history, with all workers joined."""

    def __init__(self, folder: Path, names: Sequence[str], **options: Any) -> None:
        self.pool = open_pool(folder, names, **options)
        self.history = History(self.pool)
        self.history.until(lambda: len(self.history.free) == len(names))

    def set_members(self, names: Sequence[str]) -> None:
        """Set the workers, and wait until they have joined and all others have left."""
        self.pool.set_members(members(names, self.pool.endpoint))
        self.history.until(lambda: self.history.free.keys() == set(names))

    def ask(self, number: int, worker: str, kind: str = "noop", *, inputs: Sequence[str] = (), **params: Any) -> None:
        timeout_s = params.pop("timeout_s", None)
        refs = {ref: Ref(ref) for ref in inputs}
        work = Work(number, 0, kind, refs, params, Place(worker), timeout_s=timeout_s)
        self.pool.submit([Assignment(work, worker, 1)])

    def results(self, *numbers: int) -> list[Result]:
        """Wait for the results of these work items and return them."""
        self.history.until(lambda: set(numbers) <= {result.work_id for result in self.history.results})
        return [result for result in self.history.results if result.work_id in numbers]

    def event(self, kind: type[EventT]) -> EventT:
        """Wait for the next event of this type and return it."""
        seen = len(self.history.events)
        self.history.until(lambda: any(isinstance(event, kind) for event in self.history.events[seen:]))
        return next(event for event in self.history.events[seen:] if isinstance(event, kind))
