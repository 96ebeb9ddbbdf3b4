"""The link between a script's process and the queue entry of the run whose engine that process is."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from threading import Event, Lock, Thread

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.gpu_visibility import read_visible_gpus
from ripieno.cluster.launchers.node_grant import GRANT_VARIABLE, decode_grant, get_grant_channel
from ripieno.cluster.launchers.ray_reservations_and_actors import OWNER_VARIABLE
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE, NODE_ID_VARIABLE, set_variables
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runs.client.credentials_file import AccessFileInvalid, ControllerUnreachable
from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused
from ripieno.orchestrator.runs.client.run_status import FINISHED_STATUSES, DesiredState, Status
from ripieno.orchestrator.runs.client.script_access import ScriptConnection
from ripieno.orchestrator.runtime.workers.borrowed_resources import Loan, active_loan
from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE, get_worker_resources
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.params_and_tags import QUEUE_TAGS_ENV
from ripieno.protos import controller_pb2 as pb

POLL_S = 0.5
END_PATIENCE_S = 30.0
"""Time for which the success of a run is reported again. It covers a controller's failover."""

SCRIPT_STOPPED = "its script was stopped; the run continues if that script starts again"


active_link: ContextVar[ControllerLink | None] = ContextVar("active_link", default=None)


def call_patiently[T](call: Callable[[], T], patience_s: float) -> T:
    """Repeat a call while the controller is away. Raises ControllerUnreachable after `patience_s`."""
    until_s = time.monotonic() + patience_s
    has_warned = False
    while True:
        try:
            return call()
        except ControllerUnreachable as error:
            if isinstance(error, AccessFileInvalid) or time.monotonic() > until_s:
                raise
        if not has_warned:
            has_warned = True
            Warn.WAITING.emit("controller_awaited", wait_s=round(patience_s))
        time.sleep(POLL_S)


class ControllerLink:
    """Carries an engine's heartbeats, and sends its own before, between and after the engine's sessions.

    The controller counts only the workers in its grants, and the engine also counts the borrowed ones.

    Attributes:
        was_stopped: The engine was told to stop since the last `wait_for_turn`.
        failure: What is reported at the end; "" for success.
    """

    def __init__(self, connection: ScriptConnection, session: str, entry: pb.AttachResponse, spec: Spec) -> None:
        self._connection = connection
        self._session = session
        self._entry = entry
        self._spec = spec
        self._survives_without_workers = spec.searches_objective and not spec.then
        self._lock = Lock()  # keeps heartbeats and their replies in order
        self._order = pb.AttachedOrder(status=Status.WAITING, wish=DesiredState.RUN)
        self._has_engine = False
        self._is_waiting = True
        self._sent_s = 0.0
        self._closed = Event()
        self.was_stopped = False
        self.failure = ""

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Make this process the entry's engine during the block, and then report the end."""
        gpus = read_visible_gpus() or []
        loan = Loan(self._entry.borrowed, os.environ.get(NODE_ID_VARIABLE, ""), gpus)
        with ExitStack() as stack:
            stack.callback(get_grant_channel.cache_clear)
            stack.enter_context(set_variables(self._make_variables()))
            get_grant_channel.cache_clear()
            get_grant_channel()  # before two threads could each create one
            stack.callback(active_loan.reset, active_loan.set(loan))
            stack.callback(active_link.reset, active_link.set(self))
            stack.callback(self._report_end)
            thread = Thread(target=self._keep_alive, name="attachment", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(self._closed.set)
            try:
                yield
            except KeyboardInterrupt, SystemExit:
                self.failure = SCRIPT_STOPPED
                raise
            except BaseException as error:
                self.failure = str(error) or type(error).__name__
                raise

    def wait_for_turn(self) -> None:
        """Block until the run has the resources to start. Raises RunFailed if the controller has ended it."""
        self._has_engine = False
        self._is_waiting = True
        self.was_stopped = False
        logged = ""
        while True:
            with self._lock:
                problem = self._send_idle()
                order = self._order
                if _is_over(order):
                    cause = "was cancelled" if order.wish == DesiredState.CANCEL else f"was ended: {order.why}"
                    raise RunFailed(f"run {self._entry.run} {cause}")
                if order.wish == DesiredState.RUN and (order.workers or self._entry.is_self_sufficient):
                    self._is_waiting = False
                    return
            if (why := problem or order.why) not in ("", logged):
                logged = why
                Warn.WAITING.emit("run_queued", run=self._entry.run, why=why)
            time.sleep(POLL_S)

    def begin_session(self, spec: Spec) -> int:
        """Leave the grants to the engine, and return its first number of workers. Orders bring the others."""
        with self._lock:
            self._has_engine = True
        first = spec.section.initial_worker_count
        return min(first, self._entry.borrowed) if self._survives_without_workers else first

    def beat(self, progress: pb.Progress) -> pb.HeartbeatResponse:
        """Send the engine's heartbeat, and return the order for it. Raises as `Client.beat`."""
        borrowed = self._entry.borrowed
        can_yield = self._survives_without_workers or self._entry.is_self_sufficient
        progress.workers = max(0, progress.workers - borrowed)
        if progress.HasField("wanted_workers"):
            progress.wanted_workers = max(0, progress.wanted_workers - borrowed)
        with self._lock:
            order = self._send(pb.AttachedProgress(progress=progress, holds_nothing=can_yield and not progress.workers))
        is_paused = order.wish == DesiredState.PAUSE
        if order.status == Status.RUNNING:
            return pb.HeartbeatResponse(
                workers=self._count_workers(order.workers),
                grant=order.grant,
                tags=order.tags,
                check_failures=order.check_failures,
            )
        if _is_over(order) or not (self._survives_without_workers if is_paused else can_yield):
            self.was_stopped = True
            return pb.HeartbeatResponse(stop=True)
        if self._spec.then:
            return pb.HeartbeatResponse()
        workers = 0 if is_paused or borrowed < self._spec.section.min_worker_count else borrowed
        return pb.HeartbeatResponse(workers=workers, suspend=not workers, grant=self._entry.grant)

    def _count_workers(self, granted: int) -> int:
        """Return the engine's number of workers, or 0 for no change. The queue counts some runs as one worker."""
        if not granted or self._spec.then:
            return 0
        return max(self._spec.section.initial_worker_count, granted + self._entry.borrowed)

    def _make_variables(self) -> Mapping[str, str]:
        """Return the variables that a controller gives to the engines that it starts."""
        return {
            ENGINE_VARIABLE: str(self._connection.file),
            OWNER_VARIABLE: self._entry.owner,
            NODES_VARIABLE: json.dumps(dict(get_worker_resources(self._spec).labels)),
            GRANT_VARIABLE: self._entry.grant,
            QUEUE_TAGS_ENV: json.dumps({"mlflow.user": self._entry.user}),
        }

    def _keep_alive(self) -> None:
        while not self._closed.wait(POLL_S):
            with self._lock:
                if time.monotonic() > self._sent_s + 2 * POLL_S:
                    self._send_idle()

    def _send_idle(self) -> str:
        """Send a heartbeat without progress. Return why that failed, or ""."""
        try:
            order = self._send(pb.AttachedProgress(holds_nothing=self._is_waiting))
        except (ControllerUnreachable, Refused) as error:
            return str(error)
        if order.grant and not self._has_engine and (channel := get_grant_channel()):
            channel.announced = decode_grant(order.grant)
            channel.grant = channel.announced
        return ""

    def _send(self, request: pb.AttachedProgress) -> pb.AttachedOrder:
        request.run = self._entry.run
        request.session = self._session
        self._sent_s = time.monotonic()
        try:
            self._order = self._connection.beat(request)
        except NotSubmitted as deleted:
            self._order = pb.AttachedOrder(status=Status.FAILED, why=str(deleted))
        return self._order

    def _report_end(self) -> None:
        failure = self.failure.encode(errors="replace")[:4000].decode(errors="ignore")
        patience_s = 0.0 if failure else END_PATIENCE_S  # silence counts as a failure too
        with suppress(ControllerUnreachable, Refused):
            call_patiently(lambda: self._send(pb.AttachedProgress(has_ended=True, failure=failure)), patience_s)


def _is_over(order: pb.AttachedOrder) -> bool:
    return order.wish == DesiredState.CANCEL or order.status in FINISHED_STATUSES
