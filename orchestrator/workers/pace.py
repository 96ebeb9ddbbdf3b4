"""A worker that is slow at every step, as a slow machine is: for demonstrations and tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from orchestrator.core.records import STOP_AFTER, Ref, Work
from orchestrator.pools.execute import Execute

SLEEP_S = 0.01  # at a time


def sleep(seconds: float, interrupted: Callable[[], bool]) -> bool:
    """Returns whether it slept so long: it wakes when it is interrupted."""
    ends_s = time.perf_counter() + seconds
    while (left_s := ends_s - time.perf_counter()) > 0:
        if interrupted():
            return False
        time.sleep(min(SLEEP_S, left_s))
    return True


class Pace:
    """Makes work that is done in steps take `factor` >= 1 times as long, by sleeping whenever it looks whether to stop.

    interrupted: whether it is to; asked in its place.
    """

    def __init__(self, factor: float, interrupted: Callable[[], bool]) -> None:
        self._factor, self._interrupted = factor, interrupted
        self._since_s: float | None = None  # it computes; None: no such work is under way

    def start(self) -> None:
        """Slow down what is computed from now on."""
        self._since_s = time.perf_counter()

    def look(self) -> bool:
        """In place of `interrupted`."""
        if self._since_s is not None and self._factor > 1:
            sleep((self._factor - 1) * (time.perf_counter() - self._since_s), self._interrupted)
            self._since_s = time.perf_counter()
        return self._interrupted()

    def paced(self, execute: Execute) -> Execute:
        """The same work, at this pace."""

        def slowly(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            self._since_s = time.perf_counter() if STOP_AFTER in work.params else None
            answer = execute(work)
            self.look()
            return answer

        return slowly
