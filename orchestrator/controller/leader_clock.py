"""The time of the scheduling passes. When the system clock is set, no run gains or loses time by that."""

from __future__ import annotations

import time
from collections.abc import Callable

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.controller.run_queue import Queue

MIN_JUMP_S = 30.0


class LeaderClock:
    """Reads the system clock, and finds its jumps by comparing it with a monotonic one."""

    def __init__(
        self, queue: Queue, system: Callable[[], float] = time.time, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._queue = queue
        self._system = system
        self._monotonic = monotonic
        self._offset_s: float | None = None

    def read(self) -> float:
        """Return the Unix time, after moving the queue's times along with any jump. Raises QueueUnusable."""
        now_s = self._system()
        offset_s = now_s - self._monotonic()
        if self._offset_s is None:  # the previous leader's clock may have been ahead
            self._queue.shift_times(0.0, now_s)
        elif abs(jump_s := offset_s - self._offset_s) >= MIN_JUMP_S:
            Warn.RECOVERED.emit("clock_jumped", seconds=round(jump_s))
            self._queue.shift_times(jump_s, now_s)
        self._offset_s = offset_s
        return now_s
