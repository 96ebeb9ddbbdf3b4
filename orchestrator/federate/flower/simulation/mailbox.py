"""The server's messages and reports on their way out, and the clients' state between their messages."""

from __future__ import annotations

import pickle
import sqlite3
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from copy import deepcopy
from threading import TIMEOUT_MAX, Condition, current_thread, main_thread
from typing import Any, NamedTuple, NoReturn

from flwr.app import MessageType

from ripieno.orchestrator.engine.core.messages import Cause, Failure
from ripieno.orchestrator.federate.flower.simulation.reports import (
    ClientActivity,
    ClientCall,
    ClientReply,
    Outgoing,
    Report,
    ServerNews,
    ServerRequest,
)
from ripieno.trainers.tasks.flower.npy_encoding import count_header_bytes


class Pending(NamedTuple):
    """A message to a client, and its future reply. The server waits for it until the `time.time` of `deadline_s`."""

    client: int
    message: Any
    deadline_s: float
    reply: Future[Any]


class Mailbox:
    """Connects the ServerApp's threads with the one that answers the worker. A client gets its messages one by one.

    Args:
        abort: Ends the simulation.
        reports_states: Fill in `Report.states`.
    """

    def __init__(self, abort: Callable[[Failure], NoReturn], *, reports_states: bool) -> None:
        self._abort = abort
        self._reports_states = reports_states
        self._changed = Condition()
        self._states = sqlite3.connect("", check_same_thread=False, isolation_level=None)  # in a nameless file
        self._states.execute("PRAGMA journal_mode = OFF")
        self._states.execute("CREATE TABLE states (client INTEGER PRIMARY KEY, state BLOB)")
        self._changed_states: dict[int, bytes] = {}
        self._unanswered: dict[int, deque[Pending]] = {}  # by client
        self._ready = deque[int]()  # clients whose oldest unanswered message has not left yet
        self._awaited: Future[Any] | None = None  # by the main thread
        self._report: Report | None = None
        self._is_paused = False
        self._sent = Counter[int]()
        self._trained: set[int] = set()
        self._written: set[str] = set()
        self._activity = ClientActivity()

    def submit(self, messages: Iterable[Pending]) -> None:
        with self._changed:
            for pending in messages:
                if pending.client not in self._unanswered:
                    self._ready.append(pending.client)
                self._unanswered.setdefault(pending.client, deque()).append(pending)
            self._changed.notify_all()

    def wait_for_reply(self, pending: Pending) -> None:
        """Wait for the reply to a message, or for its deadline."""
        is_main = current_thread() is main_thread()
        if is_main:
            with self._changed:
                self._awaited = pending.reply
                self._changed.notify_all()
        wait([pending.reply], min(pending.deadline_s - time.time(), TIMEOUT_MAX))
        if is_main:
            with self._changed:
                self._awaited = None

    def record_failure(self, client: int, reason: str) -> None:
        with self._changed:
            self._activity.failures.failed(str(client), Failure(Cause.USER_ERROR, reason))

    def publish(self, report: Report) -> None:
        """Add the clients' part to a report. Unless it is the last, wait until the worker has it and asks for more."""
        with self._changed:
            report.activity = deepcopy(self._activity)
            report.states = self._changed_states
            report.written = sorted(self._written.union(report.written))
            self._changed_states = {}
            self._report = report
            self._is_paused = not report.is_finished
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._is_paused)

    def exchange(self, request: ServerRequest) -> ServerNews:
        """Pass replies to the server, and return its next report or messages."""

        def has_news() -> bool:
            return self._report is not None or bool(self._ready) or self._is_blocked()

        with self._changed:
            for reply in request.replies:
                self._accept_reply(pickle.loads(reply))
            if self._report is None:
                self._is_paused = False
                self._changed.notify_all()
            self._changed.wait_for(has_news, request.patience_s if self._unanswered else None)
            if (report := self._report) is not None:
                self._report = None
                return ServerNews(report)
            messages = [self._take_message() for _ in range(min(request.capacity, len(self._ready)))]
            return ServerNews(None, messages, has_more=bool(self._ready), is_blocked=self._is_blocked())

    def _is_blocked(self) -> bool:
        return self._awaited is not None and not self._awaited.done()

    def _take_message(self) -> Outgoing:
        client = self._ready.popleft()
        pending = self._unanswered[client][0]
        self._sent[client] += 1
        stored = self._states.execute("SELECT state FROM states WHERE client = ?", (client,)).fetchone()
        call = ClientCall(client, self._sent[client], pending.message, stored[0] if stored else b"")
        return Outgoing(client, pickle.dumps(call), min(pending.deadline_s - time.time(), TIMEOUT_MAX))

    def _accept_reply(self, reply: ClientReply) -> None:
        client = reply.client
        pending = self._unanswered[client].popleft()
        if self._unanswered[client]:
            self._ready.append(client)
        else:
            del self._unanswered[client]
        if reply.message.has_error():
            self.record_failure(client, str(reply.message.error.reason))
        if reply.state is not None:
            self._store_state(client, reply.state)
        self._written.update(reply.written)
        self._count_reply(client, pending.message, reply.message)
        pending.reply.set_result(reply.message)

    def _store_state(self, client: int, state: bytes) -> None:
        try:
            self._states.execute("REPLACE INTO states VALUES (?, ?)", (client, state))
        except (sqlite3.Error, OverflowError) as error:
            problem = f"the state of client {client} cannot be stored: {error}. It needs room in TMPDIR, and under 1 GB"
            self._abort(Failure(Cause.USER_ERROR, problem))
        if self._reports_states:
            self._changed_states[client] = state

    def _count_reply(self, client: int, message: Any, reply: Any) -> None:
        activity = self._activity
        activity.replies += reply.has_content()
        if message.metadata.message_type.partition(".")[0] != MessageType.TRAIN:
            return
        activity.requested_updates += 1
        if reply.has_content():
            self._trained.add(client)
            activity.updates += 1
            activity.trained = len(self._trained)
            activity.traffic_bytes += _count_array_bytes(message) + _count_array_bytes(reply)


def _count_array_bytes(message: Any) -> int:
    arrays = (array.data for record in message.content.array_records.values() for array in record.values())
    return sum(len(data) - count_header_bytes(data) for data in arrays)
