"""A bound on the shared memory that a run's values take, however many trials, clients or sources it has."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Set
from contextlib import suppress
from threading import Lock

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.shared_memory import PAGE_BYTES, SharedFolder
from ripieno.orchestrator.engine.core.messages import Ref

MAX_BYTES = 256 << 20
MIN_BYTES = 4 << 20
MAX_SHARE = 0.25
"""Of the file system, which other runs may use too."""

VALUES_PER_WORKER = 2
"""A paused trial has weights and optimizer state."""

KEPT_SHARE = 0.75
"""The part of the budget that stays in memory once it was exceeded."""


def find_limit_bytes(workers: int | None, largest_bytes: int, most_bytes: int = MAX_BYTES) -> int:
    """Return the budget for values of up to `largest_bytes`. See `MemoryBudget` for `workers`."""
    if workers is None:
        return most_bytes
    return min(most_bytes, max(MIN_BYTES, VALUES_PER_WORKER * workers * largest_bytes))


class MemoryBudget:
    """Moves the least recently used values of a folder to its disk. Thread-safe.

    Args:
        workers: The budget holds the values of as many paused trials. With None, it is as large as allowed.
    """

    def __init__(self, folder: SharedFolder, workers: int | None) -> None:
        self._folder, self._workers = folder, workers
        self._most_bytes = min(MAX_BYTES, int(MAX_SHARE * shutil.disk_usage(folder.path).total))
        self._sizes: dict[Ref, int] = {}  # of the values in memory, oldest first
        self._spilled: dict[Ref, int] = {}  # the sizes of those on the disk
        self._total_bytes = self._largest_bytes = 0
        self._has_failed = False
        self._lock = Lock()

    @property
    def limit_bytes(self) -> int:
        return find_limit_bytes(self._workers, self._largest_bytes, self._most_bytes)

    @property
    def is_exceeded(self) -> bool:
        return self._total_bytes > self.limit_bytes

    def note_use(self, refs: Iterable[Ref]) -> None:
        """Count those of the values that are in memory, as just used. A placeholder is too small to count."""
        with self._lock:
            for ref in refs:
                self._total_bytes -= self._sizes.pop(ref, 0)
                with suppress(KeyError):
                    if (size_bytes := self._folder.size_bytes(ref)) > PAGE_BYTES and not self._folder.is_spilled(ref):
                        self._sizes[ref] = size_bytes
                        self._total_bytes += size_bytes
                        self._largest_bytes = max(self._largest_bytes, size_bytes)

    def forget(self, refs: Iterable[Ref]) -> None:
        with self._lock:
            for ref in refs:
                self._total_bytes -= self._sizes.pop(ref, 0)
                self._spilled.pop(ref, None)

    def find_lost(self, refs: Iterable[Ref] | None = None) -> list[Ref]:
        """Return those of the values, by default of all, whose files on the disk were deleted or cut short."""
        with self._lock:
            spilled = [ref for ref in (self._spilled if refs is None else refs) if ref in self._spilled]
            return [ref for ref in spilled if not self._is_whole(ref)]

    def _is_whole(self, ref: Ref) -> bool:
        with suppress(KeyError):
            return self._folder.size_bytes(ref) == self._spilled[ref]
        return False

    def enforce(self, staying: Set[Ref] = frozenset()) -> None:
        """If the budget is exceeded, free a quarter of it. The `staying` values do not move, and so do not count.

        If the disk is full, the values stay in memory and the run goes on.
        """
        with self._lock:
            movable = [ref for ref in self._sizes if ref not in staying] if self.is_exceeded else []
            excess_bytes = sum(map(self._sizes.__getitem__, movable)) - int(KEPT_SHARE * self.limit_bytes)
            if excess_bytes > 0:
                self._folder.trim()
            for ref in movable:
                if excess_bytes <= 0:
                    return
                try:
                    with suppress(KeyError):  # it was removed with a lost worker
                        self._folder.spill(ref)
                        self._spilled[ref] = self._sizes[ref]
                except OSError as error:
                    if not self._has_failed:
                        Warn.SLOWER.emit("values_not_moved", error=str(error))
                    self._has_failed = True
                    return
                self._has_failed = False
                excess_bytes -= self._sizes[ref]
                self._total_bytes -= self._sizes.pop(ref)
