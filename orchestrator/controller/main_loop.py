"""The controller's main loop. One controller leads each queue; the others stand by."""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from threading import Event, Thread
from typing import NoReturn

import structlog

from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.database import QueueUnusable
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.leader_clock import LeaderClock
from ripieno.orchestrator.controller.leader_election import acquire_leadership
from ripieno.orchestrator.controller.run_deletion import PackageSweep, Retention
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.run_scheduling_pass import Controller
from ripieno.orchestrator.controller.webhooks import deliver_notifications
from ripieno.orchestrator.runs.client.credentials_file import FILE

RECONCILE_S = 0.5
SLEEP_FACTOR, MAX_SLEEP_S = 3.0, 5.0
"""Sleep between passes as a multiple of a pass's CPU time, so that a long queue does not occupy a whole core."""

SWITCH_S = 0.0005
"""Interval of thread switches. During a pass, a request waits this long for the GIL after each system call."""

RETRY_S = 2.0  # between attempts to reach the database
_log = structlog.get_logger()


INTERVAL_S = 1.0


def serve(
    queue: Queue,
    controller: Callable[[Queue, Heartbeats], Controller],
    settings: ServiceSettings,
    notify: Callable[[str], None],
) -> NoReturn:
    """Run the controller until it is interrupted. Raises OSError if the address cannot be bound.

    Args:
        controller: Creates a fresh `Controller` for each term as leader.
        notify: Called with a message on becoming the leader or a standby.
    """
    gc.freeze()  # keep long-lived objects out of the garbage collections that decisions trigger
    sys.setswitchinterval(SWITCH_S)
    while True:
        try:
            _serve_once(queue, controller, settings, notify)
        except QueueUnusable as error:
            prometheus_metrics.DATABASE_ERRORS.inc()
            _log.error("queue_away", reason=error.reason)
        time.sleep(RETRY_S)


def _serve_once(
    queue: Queue,
    controller: Callable[[Queue, Heartbeats], Controller],
    settings: ServiceSettings,
    notify: Callable[[str], None],
) -> None:
    """Become the leader and serve until leadership is lost."""
    heartbeats = Heartbeats()
    with (
        acquire_leadership(
            queue,
            lambda: notify(
                "another controller is active for this queue; this controller waits and takes over if that one stops"
            ),
        ) as lead,
        serve_rpcs(queue, heartbeats, settings, queue.folder / FILE, notify) as address,
        run_background_tasks(queue),
        ExitStack() as leadership_stack,
    ):
        notify(f"listening at {address}")
        reconciler = controller(lead.queue, heartbeats)
        leadership_stack.callback(reconciler.withdraw_demand)
        leadership_stack.callback(prometheus_metrics.IS_LEADER.set, 0)
        leadership_stack.callback(prometheus_metrics.CAPACITY.clear)  # stale values would hide the next leader's
        leadership_stack.callback(prometheus_metrics.NODES.clear)
        prometheus_metrics.IS_LEADER.set(1)
        clock = LeaderClock(lead.queue)
        while lead.is_leading():
            start_s = time.thread_time()
            try:
                reconciler.reconcile(clock.read())
            except QueueUnusable as error:  # locked or out of disk space; engines continue, and the next pass retries
                prometheus_metrics.DATABASE_ERRORS.inc()
                _log.error("queue_away", reason=error.reason)
            except Exception:  # in a policy plug-in, for example; users can still cancel the run that causes it
                prometheus_metrics.PASS_ERRORS.inc()
                _log.exception("scheduling_failed")
            time.sleep(min(MAX_SLEEP_S, SLEEP_FACTOR * (time.thread_time() - start_s)))
            heartbeats.reconcile_requested.wait(RECONCILE_S)
            heartbeats.reconcile_requested.clear()


@contextmanager
def run_background_tasks(queue: Queue) -> Iterator[None]:
    """Repeat each task on its own thread for the duration of the context."""
    ended = Event()

    def repeat(task: Callable[[float], None]) -> None:
        while not ended.wait(INTERVAL_S):
            try:
                task(time.time())
            except QueueUnusable:
                pass  # the scheduling pass reports it
            except Exception:
                prometheus_metrics.PASS_ERRORS.inc()
                _log.exception("background_task_failed")

    for task in (
        lambda now_s: deliver_notifications(queue, now_s),
        Retention(queue).enforce,
        PackageSweep(queue).enforce,
    ):
        Thread(target=repeat, args=[task], name="background", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
