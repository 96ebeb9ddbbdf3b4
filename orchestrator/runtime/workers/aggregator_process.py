"""The aggregator process: a worker that loads the task at its first work item, since many runs give it none."""

from __future__ import annotations

import signal
from functools import cache

from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings, prepare, work_for_engine

ENTRY = "ripieno.orchestrator.runtime.workers.aggregator_process:serve"
"""Entry point for a launcher's `Member`. It takes `WorkerSettings.to_json()`."""


def serve(argument: str) -> None:
    """Connect, and work until the engine disconnects. Raises as `worker_main_loop.serve`."""
    from ripieno.trainers import keep_freed_memory

    settings = WorkerSettings.from_json(argument)
    training = settings.training
    assert training is not None, "the aggregator needs to know the task"
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the engine handles Ctrl-C
    keep_freed_memory()  # before the session starts its threads

    def make_lazily(session: WorkerSession) -> Execute:
        make = cache(lambda: prepare(training, settings.role, secret=settings.endpoint.secret)(session))
        return lambda work: make()(work)

    work_for_engine(settings, make_lazily)
