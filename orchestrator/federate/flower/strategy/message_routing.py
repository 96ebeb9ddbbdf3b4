"""The strategy of a Flower project: carry its server's messages to free workers, and their replies back.

A message includes its client's state, so any worker can take it. Messages and replies are transient values, which
only the running server has a use for. All work with them is pinned, so that the core never retries it after a resume.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.messages import (
    ANY,
    CHECKPOINT,
    FLOWER_CLIENT,
    FLOWER_SERVER,
    TRANSIENT,
    WORKER,
    Cause,
    Counts,
    Failure,
    Json,
    Late,
    Place,
    Ref,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.federate.flower.strategy.project_rounds import ProjectRounds, ProjectState

MESSAGE = f"{TRANSIENT}_message_"
"""Followed by a client's number: an output of the server, and the metric with the seconds until its deadline."""

REPLY = f"{TRANSIENT}_reply"
RUN_ID = "run_id"
CHECKSUM = "checksum"
HAS_MORE = "has_more"
IS_BLOCKED = "is_blocked"

QUEUED_PER_WORKER = 3  # bounds the memory of messages
MAX_LOSSES = 3  # of one message, or of the server without a new round

MIN_POLL_S = 0.005
POLL_S = 0.5
POLL_FRACTION = 0.25
"""A server that may act by itself is asked for this fraction of the time since its last news, within those bounds."""


class Action(StrEnum):
    """The request of a work item to the process of the server or of the clients."""

    START = "start"
    CHECK = "check"
    DELIVER = "deliver"
    STOP = "stop"


class Delivery(Struct):
    """A message without a reply. `deadline_s` is the time at which the server stops waiting for one."""

    client: int
    message: Ref
    deadline_s: float
    losses: int = 0


class Server(Struct):
    """One start of the ServerApp, and all that is lost with it.

    Attributes:
        running: By work ID.
        overdue: By the worker whose client is still computing.
        needs_check: The engine may have been restarted since the server last answered.
        is_due: It waits after a report, or the deadline of a message has passed.
        has_more, is_blocked: See `ServerNews`.
    """

    worker: str
    reports: int = 0
    queued: list[Delivery] = []
    running: dict[int, Delivery] = {}
    overdue: dict[str, Delivery] = {}
    replies: list[Ref] = []
    needs_check: bool = False
    is_due: bool = False
    has_more: bool = False
    is_blocked: bool = False
    news_s: float = 0.0


class RoutingState(ProjectState):
    """The state of `MessageRouting`. `is_requested` says that the server has a work item."""

    next_id: int = 0
    now_s: float = 0.0
    run_id: int = 0  # drawn by the first start
    starts: int = 0
    server: Server | None = None
    server_losses: int = 0
    checksums: list[int] = field(default_factory=list)  # of each report's weights
    stopping: set[int] | None = None  # the work that ends the clients' processes


class MessageRouting(ProjectRounds):
    """Runs the server on a worker of `server_role`, and each message to a client as a work item."""

    state: RoutingState

    def __init__(self, settings: Mapping[str, Json], timeout_s: float | None, server_role: str) -> None:
        super().__init__(settings, timeout_s)
        self._server_role = server_role
        self.state = RoutingState()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self.state
        if state.is_finished:
            return self._stop_clients(idle) if state.stopping is None else ()
        if (server := state.server) is None:
            if state.is_requested:
                return ()
            state.starts += 1
            return [self._ask_server(ANY, Action.START)]
        for worker in [worker for worker in server.overdue if worker not in idle.ready]:
            server.queued.insert(0, server.overdue.pop(worker))
        if not idle.ready:  # as after every resume, since new workers prepare first
            server.needs_check = True
            return ()
        if not idle.free and not server.running:
            return ()
        if server.needs_check:
            return () if state.is_requested else [self._ask_server(server.worker, Action.CHECK)]
        return [*self._route(server, idle)]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        state = self.state
        rows: list[Row] = []
        for work, result, _ in results:
            state.now_s = max(state.now_s, result.received_s)
            if state.is_finished:
                state.stopping = state.stopping and state.stopping - {work.id}
            elif work.kind == FLOWER_SERVER:
                rows += self._record_server(work, result)
            elif state.server is not None and work.id in state.server.running:
                self._record_client(state.server, result)
        return rows

    @property
    def finished(self) -> bool:
        return self.state.stopping == set()

    @property
    def needed_workers(self) -> int:
        return 1

    def list_live_refs(self) -> Iterable[Ref]:
        yield from super().list_live_refs()
        if (server := self.state.server) is not None:
            yield from server.replies
            for delivery in (*server.queued, *server.running.values(), *server.overdue.values()):
                yield delivery.message

    def _route(self, server: Server, idle: WorkerAvailability) -> Iterator[Work]:
        """Use each free worker. A server that shares a worker goes first only if there is something to exchange."""
        free = [worker for worker in idle.free if worker != server.worker]
        is_shared = self._server_role == WORKER and server.worker in idle.ready
        can_ask = not self.state.is_requested and (server.worker in idle.free or not is_shared)
        for worker in free:
            yield from self._deliver(server, worker)
        if not can_ask:
            return
        is_short = len(server.queued) < len(idle.ready)
        needs_replies = bool(server.replies) and (is_short or not server.is_blocked)
        is_urgent = server.is_due or needs_replies or (is_short and server.has_more)
        if is_shared and not is_urgent and (deliveries := self._deliver(server, server.worker)):
            yield from deliveries
        elif is_urgent or not (server.is_blocked or server.has_more):
            yield self._exchange(server, len(idle.ready))

    def _exchange(self, server: Server, workers: int) -> Work:
        state = self.state
        inputs = {str(number): reply for number, reply in enumerate(server.replies)}
        server.replies = []
        server.is_due = False
        params: dict[str, Json] = {
            "reports": server.reports,
            "expected": state.checksums[server.reports] if server.reports < state.reports else None,
            "capacity": max(0, QUEUED_PER_WORKER * workers - len(server.queued)),
            "patience_s": min(POLL_S, max(MIN_POLL_S, POLL_FRACTION * (state.now_s - server.news_s))),
        }
        return self._ask_server(server.worker, Action.DELIVER, inputs, params)

    def _deliver(self, server: Server, worker: str) -> Sequence[Work]:
        if worker not in server.overdue and not server.queued:
            return ()
        delivery = server.overdue.pop(worker, None) or server.queued.pop(0)
        params = {"client": delivery.client, "patience_s": max(POLL_S, delivery.deadline_s - self.state.now_s)}
        work = self._make_work(FLOWER_CLIENT, Place(worker), Action.DELIVER, {MESSAGE: delivery.message}, params)
        server.running[work.id] = delivery
        # The engine frees values when a round closes, so each message is one.
        return [work._replace(round=work.id, counts=Counts.QUORUM)]

    def _stop_clients(self, idle: WorkerAvailability) -> Sequence[Work]:
        """Let the idle clients' processes end by themselves, so that they flush their files."""
        stops = [self._make_work(FLOWER_CLIENT, Place(worker), Action.STOP, {}, {}) for worker in idle.free]
        self.state.server = None
        self.state.stopping = {work.id for work in stops}
        return stops

    def _ask_server(
        self, worker: str, action: Action, inputs: Mapping[str, Ref] = {}, params: Mapping[str, Json] = {}
    ) -> Work:
        self.state.is_requested = True
        return self._make_work(FLOWER_SERVER, Place(worker, role=self._server_role), action, inputs, params)

    def _make_work(
        self, kind: str, place: Place, action: Action, inputs: Mapping[str, Ref], params: Mapping[str, Json]
    ) -> Work:
        state = self.state
        state.next_id += 1
        settings = {**self._settings, RUN_ID: state.run_id}
        params = {"settings": settings, "starts": state.starts, "action": action.value, **params}
        return Work(
            state.next_id - 1, state.round, kind, inputs, params, place, Counts.ASIDE, Late.KEEP, self._timeout_s
        )

    def _record_server(self, work: Work, result: Result) -> Sequence[Row]:
        state = self.state
        state.is_requested = False
        if result.failure is not None:
            self._lose_server(result.failure)
        elif work.params["action"] == Action.START:
            state.run_id = int(result.metrics[RUN_ID])
            state.server = Server(result.worker)
        elif state.server is not None and work.params["action"] == Action.CHECK:
            state.server.needs_check = False
        elif state.server is not None:
            return self._record_news(state.server, result)
        return ()

    def _record_news(self, server: Server, result: Result) -> Sequence[Row]:
        state = self.state
        metrics = dict(result.metrics)
        server.has_more = bool(metrics.get(HAS_MORE))
        server.is_blocked = bool(metrics.get(IS_BLOCKED))
        if CHECKSUM not in metrics:
            for name, ref in sorted(result.outputs.items()):
                server.queued.append(Delivery(int(name.removeprefix(MESSAGE)), ref, state.now_s + metrics[name]))
                server.news_s = state.now_s
            return ()
        server.reports += 1
        server.is_due = True  # it waits after a report
        if CHECKPOINT not in result.outputs:  # a repetition
            return ()
        state.server_losses = 0
        state.checksums.append(int(metrics.pop(CHECKSUM)))
        return self._record(result._replace(metrics=metrics))

    def _record_client(self, server: Server, result: Result) -> None:
        delivery = server.running.pop(result.work_id)
        server.news_s = self.state.now_s
        if (failure := result.failure) is None:
            if REPLY in result.outputs:
                server.replies.append(result.outputs[REPLY])
            else:
                server.overdue[result.worker] = delivery
                server.is_due = True
        elif failure.cause is Cause.UNFIT:
            raise self._fail(failure)
        elif failure.cause is Cause.BAD_REPLY:  # the message is missing or damaged
            self._lose_server(failure)
        else:
            delivery.losses += failure.cause is not Cause.PREEMPTED
            if delivery.losses == MAX_LOSSES:
                reason = f"client {delivery.client} was lost {MAX_LOSSES} times: {failure.message}"
                raise self._fail(failure._replace(message=reason))
            server.queued.insert(0, delivery)

    def _lose_server(self, failure: Failure) -> None:
        state = self.state
        state.server = None
        state.server_losses += failure.cause is not Cause.PREEMPTED
        if failure.cause is Cause.UNFIT or state.server_losses == MAX_LOSSES:
            raise self._fail(failure)
