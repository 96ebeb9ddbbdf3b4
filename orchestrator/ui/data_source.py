"""The web UI's data source: the state folder, and its controller if there is one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

from ripieno.orchestrator.client.access_file import ControllerUnreachable, find_access_file, get_local_access_file
from ripieno.orchestrator.client.client import Client
from ripieno.orchestrator.client.records import Cluster, Submitted
from ripieno.orchestrator.ui.journal_readers import Followers
from ripieno.orchestrator.ui.run_cache import RunCache

T = TypeVar("T")

MAX_FINISHED = 100
"""Maximum number of finished runs requested from a remote controller."""

UNREACHABLE_MESSAGE = "The controller is unreachable. Runs in progress are not affected."


class Queue(NamedTuple):
    """Unfinished submitted runs, plus the latest finished ones of a remote controller. `problem` is an error, or ""."""

    runs: Sequence[Submitted] = ()
    problem: str = ""


class Source:
    """Thread-safe access to the runs and the controller.

    Attributes:
        describe_run: Function that returns the output of `ripieno show` for a run's folder.
        is_remote: True if the controller's files are on another machine.
    """

    def __init__(self, state: Path, describe_run: Callable[[Path], str]) -> None:
        self.state, self.describe_run = state, describe_run
        self.known, self.followers = RunCache(state), Followers()
        self._access = find_access_file(state)
        self.is_remote = self._access != get_local_access_file(state)

    def queue(self, client: Client) -> Queue:
        """Return the controller's queue. Raises Refused."""
        runs, problem = self._query(lambda: client.runs(MAX_FINISHED if self.is_remote else 0))
        return Queue(runs or (), problem)

    def cluster(self, client: Client) -> Cluster | None:
        """Return the cluster's usage, or None without a controller. Raises Refused."""
        return self._query(client.cluster)[0]

    def submitted(self, client: Client, run: str) -> tuple[Submitted | None, str]:
        """Return (the run's record or None, an error message or ""). Raises Refused if it was not submitted."""
        return self._query(lambda: client.run(run))

    def _query(self, request: Callable[[], T]) -> tuple[T | None, str]:
        if not self._access.exists():  # nothing was ever submitted
            return None, ""
        try:
            return request(), ""
        except ControllerUnreachable:
            return None, UNREACHABLE_MESSAGE
