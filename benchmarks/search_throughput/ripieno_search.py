"""Ripieno's engine as in `ripieno run`, with journal and tracking on, and no-op workers."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ripieno.cluster.launchers import Member, Watcher
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import select_fork_server
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses

ENTRY = "benchmarks.search_throughput.task:serve"


class _NoOpWorkers(LocalProcesses):
    """Local processes that start at `ENTRY`."""

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        super().set_members([replace(member, entry=ENTRY) for member in members], watcher)


class Timing(NamedTuple):
    """The timings of one search.

    Attributes:
        search_s: From the start of the first trial to the end of the last.
        engine_s: The engine's CPU time in that period.
        after_s: From then until everything is recorded.
    """

    search_s: float
    engine_s: float
    after_s: float


class _Clock:
    """Reads wall and CPU time at the first trial and at the first work item after the last.

    It reads them only twice, because each reading is expensive relative to the engine's work.
    """

    def __init__(self) -> None:
        self.read_s: list[tuple[float, float]] = []

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        started = len(self.read_s) == 1
        if len(self.read_s) < 2 and any((one.work.kind == "trial") != started for one in actions.submit):
            self.read_s.append((time.perf_counter(), time.process_time()))


def time_search(folder: Path, method: str, trials: int, workers: int, prefetch: int) -> Timing:
    """Time one search, without the final retraining."""
    spec = Spec.model_validate(
        {
            "task": "benchmarks.search_throughput.task:Least",
            "search": {
                "workers": workers,
                "min_workers": workers,
                "prefetch": prefetch,
                "method": method,
                "trials": trials,
                "epochs": 9,
                "validate_every": 9,
                "confirm": None,
                "keep": 1,
                "space": {"optimizer.lr": {"log": [0.001, 1.0]}, "optimizer.momentum": {"float": [0.0, 0.9]}},
            },
            "state": str(folder),
        }
    )
    clock, fork_server = _Clock(), select_fork_server(None, spec, get_hash_seed())

    def opened(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, _NoOpWorkers(fork_server))

    with fork_server.acquire():
        outcome = start(spec, open_pool=opened, observers=[clock], fork_server=fork_server)
    ended_s = time.perf_counter()
    assert outcome.outcome == "done", outcome
    (began_s, before_s), (end_s, after_s) = clock.read_s
    return Timing(end_s - began_s, after_s - before_s, ended_s - end_s)
