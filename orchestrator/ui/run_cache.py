"""A cache of the runs in a state folder, which rereads only those that changed."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from threading import Lock
from typing import NamedTuple, TypeAlias

from ripieno.orchestrator.replay.run_status import Run, read_status_or_damage
from ripieno.orchestrator.storage.run_lookup import list_run_folders

SETTLED_S = 5.0
"""Time after a state folder's last change during which it is rescanned, because a new run may have no journal yet."""

Stamp: TypeAlias = tuple[float, ...]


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
            folders, runs = self._newest_first(), []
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
            found = next((folder.path for folder in self._newest_first() if folder.path.name == name), None)
        return None if found is None else read_status_or_damage(found)

    @property
    def count(self) -> int:
        """Number of runs, including those not yet read."""
        return len(self._folders)

    def _newest_first(self) -> Sequence[_Folder]:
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
