"""The web UI's data source: the state folder, and its controller if there is one.

Runs are cached and reread only when they change. All viewers of a run share one follower of its journal.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, NamedTuple, TypeAlias, TypeVar

from ripieno.orchestrator.client.controller_client import Client
from ripieno.orchestrator.client.credentials_file import ControllerUnreachable, find_access_file, get_local_access_file
from ripieno.orchestrator.client.response_types import Cluster, SubmittedRun
from ripieno.orchestrator.core.event_and_action_types import Actions, EventBatch
from ripieno.orchestrator.html_report.chart_data import History
from ripieno.orchestrator.journal.reader import JournalReader
from ripieno.orchestrator.journal.stored_statistics import decode_statistics
from ripieno.orchestrator.progress.progress_statistics import Frame, ProgressTracker
from ripieno.orchestrator.replay.federated_site_status import SiteTracker
from ripieno.orchestrator.replay.live_journal_reader import JournalFollower
from ripieno.orchestrator.replay.run_status import Run, read_status_or_damage
from ripieno.orchestrator.replay.stored_run_reader import read_run
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.storage.run_lookup import list_run_folders
from ripieno.orchestrator.verbs.registry import get_verb

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

MAX_FINISHED = 100
"""Maximum number of finished runs requested from a remote controller."""

UNREACHABLE_MESSAGE = "The controller is unreachable. Runs in progress are not affected."

SETTLED_S = 5.0
"""Time after a state folder's last change during which it is rescanned, because a new run may have no journal yet."""

Stamp: TypeAlias = tuple[float, ...]

MAX_FOLLOWERS = 8
"""Maximum number of cached followers, a few megabytes each. An evicted run is read again."""


class Queue(NamedTuple):
    """Unfinished submitted runs, plus the latest finished ones of a remote controller. `problem` is an error, or ""."""

    runs: Sequence[SubmittedRun] = ()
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

    def fetch_submitted(self, client: Client, run: str) -> tuple[SubmittedRun | None, str]:
        """Return (the run's record or None, an error message or ""). Raises Refused if it was not submitted."""
        return self._query(lambda: client.run(run))

    def _query(self, request: Callable[[], T]) -> tuple[T | None, str]:
        if not self._access.exists():  # nothing was ever submitted
            return None, ""
        try:
            return request(), ""
        except ControllerUnreachable:
            return None, UNREACHABLE_MESSAGE


class _Folder(NamedTuple):
    """A run's folder. One of the files in `changes` is written whenever the run resumes or ends."""

    path: Path
    changes: tuple[Path, ...]

    def stamp(self) -> Stamp:
        return tuple(_get_mtime_s(file) for file in self.changes)


class _CachedRun(NamedTuple):
    stamp: Stamp
    run: Run


class RunCache:
    """A thread-safe cache of run statuses. Cost: 1 ms per changed or running run, 10 µs per other run."""

    def __init__(self, state: Path) -> None:
        self._state, self._lock = state, Lock()
        self._changed_s, self._folders = -1.0, list[_Folder]()
        self._cached: dict[str, _CachedRun] = {}

    def list_runs(self, for_s: float) -> Sequence[Run]:
        """Return the runs, newest first. After `for_s` seconds, return those read so far."""
        with self._lock:
            folders, runs = self._list_newest_first(), []
            until_s = time.monotonic() + for_s
            for folder in folders:
                cached, stamp = self._cached.get(folder.path.name), folder.stamp()
                if cached is None or cached.stamp != stamp or cached.run.status == "running":
                    if time.monotonic() > until_s:
                        break
                    cached = self._cached[folder.path.name] = _CachedRun(stamp, read_status_or_damage(folder.path))
                runs.append(cached.run)
            return runs

    def find(self, name: str) -> Run | None:
        """Return the current status of the run with this full name, or None."""
        with self._lock:
            found = next((folder.path for folder in self._list_newest_first() if folder.path.name == name), None)
        return None if found is None else read_status_or_damage(found)

    @property
    def count(self) -> int:
        """Number of runs, including those not yet read."""
        return len(self._folders)

    def _list_newest_first(self) -> Sequence[_Folder]:
        changed_s = _get_mtime_s(self._state)
        if changed_s != self._changed_s or time.time() - changed_s < SETTLED_S:
            self._changed_s = changed_s
            self._folders = [
                _Folder(path, (path / "journal" / "lock", path / "outcome.json"))
                for path in list_run_folders(self._state)
            ]
        return self._folders


def _get_mtime_s(file: Path) -> float:
    """Return a file's modification time, or 0 if it is missing."""
    try:
        return file.stat().st_mtime
    except OSError:
        return 0.0


class RunObserver:
    """An `Observer` that accumulates a run's chart data and progress."""

    def __init__(self, progress: ProgressTracker, site_tracker: SiteTracker) -> None:
        self.history, self.sites = History(), site_tracker
        self._progress, self._read_s = progress, time.monotonic()

    @staticmethod
    def load(stored: Mapping[str, str]) -> RunObserver:
        """Restore the observer of a `train` run from a snapshot's statistics. Raises KeyError."""
        observer = RunObserver(decode_statistics(stored, ProgressTracker), SiteTracker(()))
        observer.history = decode_statistics(stored, History)
        return observer

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.history.observe(batch, actions)
        self.sites.observe(batch)
        self._progress.add(batch, actions)
        self._read_s = time.monotonic()

    def frame(self) -> Frame:
        """Return the current progress of a running run whose journal has been read to the end."""
        return self._progress.frame(self.history.elapsed_s + time.monotonic() - self._read_s)


class SharedFollower:
    """A thread-safe follower of one run."""

    def __init__(self, folder: Path) -> None:
        run = read_run(folder)
        goal, serve = get_verb(run.spec).goal(run.spec), run.spec.served
        sites = serve.sites if serve else ()
        self._follower, self._lock = (
            JournalFollower(run, lambda: RunObserver(ProgressTracker(goal), SiteTracker(sites)), RunObserver.load),
            Lock(),
        )

    def read_more(self, for_s: float) -> bool:
        """Read more of the journal; see `JournalFollower.read_new_records`."""
        with self._lock:
            return self._follower.read_new_records(for_s)

    def tables(self) -> Mapping[str, pa.Table]:
        """Return the result tables so far; see `JournalFollower.tables`."""
        with self._lock:
            return self._follower.tables()

    def read_state(self, read: Callable[[RunObserver], T]) -> T:
        """Call `read` with the accumulated state, while holding the lock."""
        with self._lock:
            return read(self._follower.observer)


class Followers:
    """A thread-safe LRU cache of the followers of one state folder."""

    def __init__(self) -> None:
        self._lock, self._followed = Lock(), OrderedDict[tuple[Path, bytes], SharedFollower]()

    def get(self, folder: Path) -> SharedFollower:
        """Return the follower of a run. Raises JournalDamaged if its journal cannot be read."""
        run = folder, JournalReader(RunFolder(folder).journal).read_journal_id()  # a new run may reuse the name
        with self._lock:
            followed = self._followed.pop(run, None) or SharedFollower(folder)
            self._followed[run] = followed
            while len(self._followed) > MAX_FOLLOWERS:
                self._followed.popitem(last=False)
            return followed
