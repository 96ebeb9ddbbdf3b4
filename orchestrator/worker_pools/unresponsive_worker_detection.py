"""Quick detection of silent workers during a collective exchange, where one frozen member blocks all others."""

from __future__ import annotations

from collections.abc import Mapping

HEARTBEATS_PER_LIMIT = 5
"""Heartbeats that a member sends within one silence limit."""

DECAY_S = 600.0
"""Time constant with which a raised limit falls back."""


def get_silence_limit_s(heartbeat_s: float) -> float:
    """Return the initial silence limit for a run's `times.heartbeat_s`."""
    return heartbeat_s / 2


class SilenceDetector:
    """Finds workers that lag behind the most recently heard one by more than a limit.

    Comparing workers with each other means that a pause of the engine or of its link suspects nobody. A worker that
    returns after being suspected raises the limit to twice its pause, up to `longest_s`: code that holds the GIL in
    every step is suspected only once in several minutes.

    Args:
        limit_s: Initial limit, > 0.
        longest_s: Largest limit.
    """

    def __init__(self, limit_s: float, longest_s: float) -> None:
        self._limit_s, self._shortest_s, self._longest_s = limit_s, limit_s, longest_s
        self.interval_s = limit_s / 10
        self._lagging: set[str] = set()  # at the previous check
        self._suspected: dict[str, float] = {}  # worker -> when it was last heard

    def check(self, last_message_s: Mapping[str, float | None]) -> set[str]:
        """Return the workers that are silent now and were at the previous check. Call it every `interval_s`.

        Args:
            last_message_s: For each member, when it was last heard; None if its stream is broken.
        """
        self._limit_s = max(self._shortest_s, self._limit_s * max(0.0, 1 - self.interval_s / DECAY_S))
        for worker, before_s in list(self._suspected.items()):
            now_s = last_message_s.get(worker)
            if now_s != before_s:
                del self._suspected[worker]
                if now_s is not None and 2 * (now_s - before_s) <= self._longest_s:
                    self._limit_s = max(self._limit_s, 2 * (now_s - before_s))
        known = {worker: time_s for worker, time_s in last_message_s.items() if time_s is not None}
        if not known:
            return set()
        oldest_s = max(known.values()) - self._limit_s
        lagging = {worker for worker in last_message_s if worker not in known or known[worker] < oldest_s}
        silent, self._lagging = lagging & self._lagging, lagging
        self._suspected.update((worker, known[worker]) for worker in silent & known.keys())
        return silent
