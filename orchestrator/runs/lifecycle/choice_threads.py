"""The threads on which a search's slow choices are computed, so that the engine keeps answering its trials."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import copy_context
from math import inf
from time import monotonic
from typing import Any, TypeVar

from ripieno.orchestrator.engine.core.journaled_choices import Background, Choices

T = TypeVar("T")

PATIENCE_S = 0.02
"""The total time for which one event batch waits for new jobs. A cheap sampler therefore answers at once."""

MAX_POSTPONEMENT_S = 120.0


class ChoiceThreads(Background):
    """One thread for each lane. A job that outlasts its batch's patience calls `wake` when it ends."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._threads: dict[str, ThreadPoolExecutor] = {}
        self._last_jobs: dict[str, Future[Any]] = {}
        self._patience_s = PATIENCE_S
        self._postponed_s = inf

    def begin_batch(self) -> None:
        self._patience_s = PATIENCE_S

    def submit(self, lane: str, compute: Callable[[], T], *, in_place: bool = False) -> Future[T]:
        earlier = [job] if (job := self._last_jobs.get(lane)) and not job.done() else []
        if in_place:
            wait(earlier)
            return super().submit(lane, compute)
        if lane not in self._threads:
            self._threads[lane] = ThreadPoolExecutor(1, thread_name_prefix=lane)
        future = self._last_jobs[lane] = self._threads[lane].submit(copy_context().run, compute)
        if not earlier and self._patience_s > 0:
            began_s = monotonic()
            wait([future], self._patience_s)
            self._patience_s -= monotonic() - began_s
        if not future.done():
            future.add_done_callback(lambda _: self._wake())
        return future

    def postpones_snapshot(self) -> bool:
        """Return True if a snapshot that is due, and that would wait for the jobs, should be taken later."""
        now_s = monotonic()
        self._postponed_s = min(self._postponed_s, now_s)
        if now_s - self._postponed_s < MAX_POSTPONEMENT_S and not all(job.done() for job in self._last_jobs.values()):
            return True
        self._postponed_s = inf
        return False

    def close(self) -> None:
        for thread in self._threads.values():
            thread.shutdown()


@contextmanager
def attach_choice_threads(choices: Choices, wake: Callable[[], None], *, is_enabled: bool) -> Iterator[ChoiceThreads]:
    """Compute slow choices on threads during this block, and await them at its end."""
    threads = ChoiceThreads(wake)
    if is_enabled:
        choices.background = threads
    try:
        yield threads
    finally:
        choices.background = Background()
        threads.close()
