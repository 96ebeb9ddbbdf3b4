"""Journal followers for the runs being viewed, shared by all viewers."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, TypeVar

from ripieno.orchestrator.core.records import Actions, EventBatch
from ripieno.orchestrator.html_report.chart_data import History
from ripieno.orchestrator.journal.reader import JournalReader
from ripieno.orchestrator.progress.progress_statistics import Frame, ProgressTracker
from ripieno.orchestrator.replay.live_journal_reader import JournalFollower
from ripieno.orchestrator.replay.recorded_run import read_run
from ripieno.orchestrator.replay.site_status import SiteTracker
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.verbs.registry import get_verb

MAX_FOLLOWERS = 8
"""Maximum number of cached followers, a few megabytes each. An evicted run is read again."""

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")


class RunObserver:
    """An `Observer` that accumulates a run's chart data and progress."""

    def __init__(self, progress: ProgressTracker, site_tracker: SiteTracker) -> None:
        self.history, self.sites = History(), site_tracker
        self._progress, self._read_s = progress, time.monotonic()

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
            JournalFollower(run, lambda: RunObserver(ProgressTracker(goal), SiteTracker(sites))),
            Lock(),
        )

    def read_on(self, for_s: float) -> bool:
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
