"""Ripieno's engine on local processes, paused between measurement windows by an observer."""

from __future__ import annotations

import os
import time
from math import isnan, nan
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Self, cast

from benchmarks.step_overhead.task import BATCH_SIZE, OPTIMIZER, SAMPLES, SEED, WARM_UP, WIDTHS
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import TERMS, Actions, Assignment, EventBatch, Joined
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.strategy.lease_messages import decode_terms, encode_message
from ripieno.testing.local_launcher import LocalProcesses


class Windows:
    """An observer that lets the engine run a number of steps at a time, and times them after a warm-up."""

    def __init__(self, workers: int) -> None:
        self._missing = workers + 1  # including the aggregator
        self._left, self._steps, self._started_s = 1, 0, 0.0
        self.asked: SimpleQueue[int] = SimpleQueue()
        self._taken_s: SimpleQueue[float] = SimpleQueue()

    def taken_s(self) -> float:
        """Wait for the next window and return its duration. The first is 0 s and ends when all workers are ready."""
        taken_s = self._taken_s.get()
        assert not isnan(taken_s), "the run ended"
        return taken_s

    def ended(self) -> None:
        """Wake any caller that waits for a window, because the run has ended."""
        self._taken_s.put(nan)

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if self._missing:
            self._missing -= sum(type(event) is Joined for event in batch.events)
            if not self._missing:
                self._taken_s.put(0.0)
                self._next()
        elif actions.rows:
            self._left -= 1
            if self._left == self._steps:
                self._started_s = time.perf_counter()
            if self._left == 0:
                self._taken_s.put(time.perf_counter() - self._started_s)
                self._next()

    def _next(self) -> None:
        """Wait for the next window's number of steps; 0 runs to the end."""
        self._steps = self.asked.get()
        self._left = self._steps + WARM_UP if self._steps else -1


class LeasedWindows(Windows):
    """Windows of an all-reduce. Its workers do not wait for the engine, so leases are cut to end with a window."""

    def wrap(self, pool: Pool) -> Pool:
        submit = pool.submit
        pool.submit = lambda assignments: submit([self._shorten(item) for item in assignments])  # type: ignore[method-assign]
        self._end = 0
        return pool

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        if actions.closed and actions.closed[-1].round == self._end:
            self._finish()  # no lease has followed at once

    def _finish(self) -> None:
        self._taken_s.put(time.perf_counter() - self._started_s)
        self._steps = self.asked.get()
        self._end = self._end + WARM_UP + self._steps if self._steps else 1 << 60

    def _shorten(self, item: Assignment) -> Assignment:
        if TERMS not in item.work.params:
            return item
        terms = decode_terms(cast(bytes, item.work.params[TERMS]))
        if (step := terms.state.step) == self._end:
            self._finish()
        if step == (first := self._end - self._steps):
            self._started_s = time.perf_counter()
        terms.steps = min(terms.steps, (first if step < first else self._end) - step)
        return item._replace(work=item.work._replace(params={**item.work.params, TERMS: encode_message(terms)}))


class Ours:
    """A run in a thread."""

    def __init__(
        self,
        folder: Path,
        size: str,
        workers: int,
        samples: int,
        fork_server: ForkServer,
        *,
        exchange: str = "auto",
        exchange_dtype: str = "int32",
    ) -> None:
        os.environ[SAMPLES] = str(samples)  # read by the workers and by this process
        self._spec = Spec.model_validate(
            {
                "task": "benchmarks.step_overhead.task:Layers",
                "train": {
                    "workers": workers,
                    "min_workers": workers,
                    "batch_size": BATCH_SIZE,
                    "quorum": "full",
                    "exchange": exchange,
                    "exchange_dtype": exchange_dtype,
                    "optimizer": {"name": "sgd", **OPTIMIZER},
                    "epochs": 1.0,
                    "model": {"width": WIDTHS[size]},
                },
                "tracking": {"enabled": False},
                "state": str(folder),
                "seed": SEED,
            }
        )
        self._windows = LeasedWindows(workers) if exchange == "collective" else Windows(workers)
        self._fork_server = fork_server
        self._outcome: Outcome | None = None
        self._thread = Thread(target=self._run)
        self._thread.start()
        self._windows.taken_s()

    def window(self, steps: int) -> float:
        """Return the mean seconds per step over `steps` steps."""
        self._windows.asked.put(steps)
        return self._windows.taken_s() / steps

    def finish(self) -> Outcome:
        """Let the run continue to its end."""
        self._windows.asked.put(0)
        self._thread.join()
        assert self._outcome is not None
        return self._outcome

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._thread.is_alive():
            self.finish()

    def _run(self) -> None:
        try:
            self._outcome = start(self._spec, open_pool=self._open, observers=[self._windows])
        finally:
            self._windows.ended()

    def _open(self, started: Started, spec: Spec, values: SharedFolder) -> Pool:
        pool = open_remote_pool(started, spec, values, LocalProcesses(self._fork_server))
        return self._windows.wrap(pool) if isinstance(self._windows, LeasedWindows) else pool
