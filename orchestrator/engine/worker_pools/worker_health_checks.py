"""Detection of unhealthy workers.

A persistent straggler's best times are much slower than the others', perhaps due to its node. A device error is
attributed to the work item or to the GPU. A silent worker must be found quickly during a collective exchange, where
one frozen member blocks all others.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Mapping, Set
from statistics import median, median_low

CHECK_INTERVAL_S = 60.0
MIN_RESULTS = 3
"""Minimum number of results of one kind, per check interval, for a worker to be compared."""

SLOWDOWN_THRESHOLD = 2.0
"""A straggler's best time exceeds the median best time by this factor."""
MAX_ERRORS = 3
"""A GPU is faulty once this many different work items have failed on it and on no other GPU."""
HEARTBEATS_PER_LIMIT = 5
"""Heartbeats that a member sends within one silence limit."""

DECAY_S = 600.0
"""Time constant with which a raised limit falls back."""


class StragglerDetector:
    """Compares each worker's fastest result. Cost: under 1 µs per result.

    Args:
        get_node_id: Returns a worker's node, or "" if it is unknown.

    Attributes:
        node_speeds: Each node's speed relative to the median worker, from the latest comparison of several nodes.
    """

    def __init__(self, get_node_id: Callable[[str], str] = lambda worker: "") -> None:
        self._get_node_id = get_node_id
        self.node_speeds: dict[str, float] = {}
        self._checked_s = 0.0
        self._fastest_s: defaultdict[str, dict[str, float]] = defaultdict(dict)  # by kind of work, and by worker
        self._answers = Counter[tuple[str, str]]()

    def record(self, worker: str, kind: str, duration_s: float, results: int = 1) -> None:
        fastest_s = self._fastest_s[kind]
        fastest_s[worker] = min(duration_s, fastest_s.get(worker, duration_s))
        self._answers[kind, worker] += results

    def find_stragglers(self, now_s: float) -> Set[str]:
        """Return the stragglers since the last check. Empty except once per `CHECK_INTERVAL_S`."""
        if now_s < self._checked_s + CHECK_INTERVAL_S:
            return frozenset()
        slow = set[str]()
        speeds = defaultdict[str, list[float]](list)
        for kind, fastest_s in self._fastest_s.items():
            known = {
                worker: duration_s
                for worker, duration_s in fastest_s.items()
                if self._answers[kind, worker] >= MIN_RESULTS
            }
            median_s = median_low(known.values()) if known else 0.0
            slow |= {worker for worker, duration_s in known.items() if duration_s > SLOWDOWN_THRESHOLD * median_s}
            for node, speed in self._compare_nodes(known, median_s):
                speeds[node].append(speed)
        if speeds:
            self.node_speeds = {node: median(values) for node, values in speeds.items()}
        self._checked_s = now_s
        self._fastest_s.clear()
        self._answers.clear()
        return slow

    def _compare_nodes(self, durations_s: Mapping[str, float], median_s: float) -> list[tuple[str, float]]:
        """Return each worker's node and relative speed, or nothing if all are on one node."""
        speeds = [
            (node, median_s / duration_s)
            for worker, duration_s in durations_s.items()
            if duration_s > 0 and (node := self._get_node_id(worker))
        ]
        return speeds if len(dict(speeds)) > 1 else []


class FaultyGpuDetector:
    """Counts device errors other than assertions, which are never the GPU's fault."""

    def __init__(self) -> None:
        self._failed_on: defaultdict[Hashable, set[Hashable]] = defaultdict(set)  # by work

    def record(self, gpu: Hashable, work: Hashable) -> bool:
        """Record an error and return whether the GPU is faulty."""
        self._failed_on[work].add(gpu)
        return sum(gpus == {gpu} for gpus in self._failed_on.values()) >= MAX_ERRORS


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
