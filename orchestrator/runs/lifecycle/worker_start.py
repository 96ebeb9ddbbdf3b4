"""The wait for a submitted run's workers. If they do not start, the run is interrupted instead of failed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.remote_pool import TRANSIENT, RemotePool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.workers.start_report import start_reporter


class StartAbandoned(Exception):
    """The engine no longer waits for workers. The journal has no failure, so the run can be resumed."""


def await_workers(core: Core, pool: RemotePool, stopped: Callable[[], bool]) -> None:
    """Wait for the fewest workers with which the run can begin.

    The wait is not journaled, so it does not use up the patience of the next engine.

    Raises:
        StartAbandoned: The run was stopped, or `times.patience_s` has passed.
    """
    state = core.state
    workers = core.strategy.needed_workers or state.min_workers
    has_workers = pool.wait_for_members(workers, state.patience_s, stopped)
    if stopped():
        raise StartAbandoned
    if not has_workers:
        _give_up(pool, state.patience_s)


def check_replacements(core: Core, pool: RemotePool, batch: EventBatch) -> None:
    """Raise StartAbandoned before a batch that would fail the run because its new workers have not started."""
    if batch.now_s >= core.state.patience_ends_s and pool.starts.list_unstarted():
        _give_up(pool, core.state.patience_s)


@contextmanager
def abandon_without_workers(stopped: Callable[[], bool]) -> Iterator[None]:
    """Turn a failure to recompute values into StartAbandoned, if a stop or a submitted run's lost worker caused it."""
    try:
        yield
    except RunFailed as failed:
        cause = failed.__cause__
        if not isinstance(cause, WorkFailed) or cause.failure.cause not in TRANSIENT:
            raise
        if not stopped():
            if not start_reporter.can_requeue:
                raise
            start_reporter.report_failure("the workers were lost while they restored the run's state")
        raise StartAbandoned from failed


def _give_up(pool: RemotePool, patience_s: float) -> NoReturn:
    reason = pool.starts.describe_timeout(pool.starts.list_unstarted(), patience_s)
    Warn.WAITING.emit("workers_not_started", reason=reason)
    # A worker that was moved late in the wait says nothing about its new node.
    start_reporter.report_failure(reason, pool.starts.list_stalled_nodes(patience_s / 2))
    raise StartAbandoned
