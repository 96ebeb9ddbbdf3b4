"""The clock of a run on real workers."""

from __future__ import annotations

from threading import RLock
from time import monotonic


class RunClock:
    """Seconds since the run's start, without the time for which it was suspended. Thread-safe."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._base_s = 0.0  # the reading at `_since_s`
        self._since_s: float | None = monotonic()  # None while suspended

    def read(self) -> float:
        with self._lock:
            return self._base_s if self._since_s is None else self._base_s + (monotonic() - self._since_s)

    def set(self, now_s: float) -> None:
        with self._lock:
            self._base_s = now_s
            if self._since_s is not None:
                self._since_s = monotonic()

    def set_suspended(self, is_suspended: bool) -> None:
        with self._lock:
            self._base_s = self.read()
            self._since_s = None if is_suspended else monotonic()
