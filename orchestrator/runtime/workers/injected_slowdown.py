"""Injected slowdown that imitates a slow machine, for demonstrations and tests."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from ripieno.orchestrator.engine.core.messages import STOP_AFTER, Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute

SLEEP_S = 0.01  # interval between checks for an interrupt


def sleep(seconds: float, interrupted: Callable[[], bool]) -> bool:
    """Sleep until the time is up (return True) or `interrupted` is set (return False)."""
    ends_s = time.perf_counter() + seconds
    while (left_s := ends_s - time.perf_counter()) > 0:
        if interrupted():
            return False
        time.sleep(min(SLEEP_S, left_s))
    return True


class Slowdown:
    """Slows multi-step work by `factor` >= 1, by sleeping at each check of `interrupted`."""

    def __init__(self, factor: float, interrupted: Callable[[], bool]) -> None:
        self._factor, self._interrupted = factor, interrupted
        self._since_s: float | None = None  # start of the current computation; None outside multi-step work

    def start(self) -> None:
        """Start slowing down the computation."""
        self._since_s = time.perf_counter()

    def poll(self) -> bool:
        """Sleep in proportion to the time computed, then return `interrupted()`."""
        if self._since_s is not None and self._factor > 1:
            sleep((self._factor - 1) * (time.perf_counter() - self._since_s), self._interrupted)
            self._since_s = time.perf_counter()
        return self._interrupted()

    def wrap_executor(self, execute: Execute) -> Execute:
        """Wrap an executor with this slowdown."""

        def execute_slowly(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            self._since_s = time.perf_counter() if STOP_AFTER in work.params else None
            answer = execute(work)
            self.poll()
            return answer

        return execute_slowly
