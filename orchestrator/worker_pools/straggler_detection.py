"""Detection of persistent stragglers, whose best times are much slower than the others', perhaps due to their node."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Set
from statistics import median_low

CHECK_INTERVAL_S = 60.0
MIN_RESULTS = 3
"""Minimum number of results of one kind, per check interval, for a worker to be compared."""

SLOWDOWN_THRESHOLD = 2.0
"""A straggler's best time exceeds the median best time by this factor."""


class StragglerDetector:
    """Compares each worker's fastest result. Cost: under 1 µs per result."""

    def __init__(self) -> None:
        self._checked_s = 0.0
        self._quickest_s: defaultdict[str, dict[str, float]] = defaultdict(dict)  # by kind of work, and by worker
        self._answers = Counter[tuple[str, str]]()

    def record(self, worker: str, kind: str, duration_s: float) -> None:
        quickest_s = self._quickest_s[kind]
        quickest_s[worker] = min(duration_s, quickest_s.get(worker, duration_s))
        self._answers[kind, worker] += 1

    def find_stragglers(self, now_s: float) -> Set[str]:
        """Return the stragglers since the last check. Empty except once per `CHECK_INTERVAL_S`."""
        if now_s < self._checked_s + CHECK_INTERVAL_S:
            return frozenset()
        slow = set[str]()
        for kind, quickest_s in self._quickest_s.items():
            known = {
                worker: duration_s
                for worker, duration_s in quickest_s.items()
                if self._answers[kind, worker] >= MIN_RESULTS
            }
            usual_s = median_low(known.values()) if known else 0.0
            slow |= {worker for worker, duration_s in known.items() if duration_s > SLOWDOWN_THRESHOLD * usual_s}
        self._checked_s = now_s
        self._quickest_s.clear()
        self._answers.clear()
        return slow
