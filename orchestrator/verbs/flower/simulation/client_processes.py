"""The processes that run a project's ClientApp, and the clients' state between their messages."""

from __future__ import annotations

import os
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from copy import deepcopy
from multiprocessing.connection import Connection, Pipe
from queue import SimpleQueue
from threading import Lock
from typing import Any, NoReturn

from flwr.app import Context, Error, Message, MessageType
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode

from ripieno.cluster.subprocess_supervision import CommandExit
from ripieno.orchestrator.core.event_and_action_types import Cause, Failure
from ripieno.orchestrator.search_objectives.trial_forking import finish_fork
from ripieno.orchestrator.verbs.flower.simulation.app_loading import load_app, seed_process
from ripieno.orchestrator.verbs.flower.simulation.reports import ClientActivity, ProjectSettings
from ripieno.orchestrator.workers.work_item_execution import classify_error
from ripieno.trainers import keep_freed_memory
from ripieno.trainers.errors import ClientResultInvalid
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.flower.client_app_calls import decode_state, encode_state
from ripieno.trainers.tasks.flower.npy_encoding import count_header_bytes
from ripieno.trainers.tasks.flower.project_file import FlowerProject

RUN_ID = 1


class ClientProcesses:
    """Delivers messages to clients, each on any free process. A client gets its messages one by one, in order.

    Create it before the ServerApp is imported, so that the forks share none of its modules, threads or devices.

    Args:
        abort: Ends the simulation.
    """

    def __init__(self, project: FlowerProject, settings: ProjectSettings, abort: Callable[[Failure], NoReturn]) -> None:
        self._settings = settings
        self._abort = abort
        self._pids = dict(_fork_client(project, settings) for _ in range(min(settings.processes, settings.clients)))
        self._free = SimpleQueue[Connection]()
        self._threads = ThreadPoolExecutor(len(self._pids))
        self._lock = Lock()
        self._states = sqlite3.connect("", check_same_thread=False, isolation_level=None)  # in a nameless file
        self._states.execute("PRAGMA journal_mode = OFF")
        self._states.execute("CREATE TABLE states (client INTEGER PRIMARY KEY, state BLOB)")
        self._changed_states: dict[int, bytes] = {}
        self._latest: dict[int, Future[Any]] = {}  # the last message of each busy client
        self._sent = Counter[int]()
        self._trained: set[int] = set()
        self._activity = ClientActivity()

    def wait_until_loaded(self) -> None:
        """Wait until all processes have imported the ClientApp."""
        for connection in self._pids:
            if (failure := self._receive(connection, "importing the ClientApp")) is not None:
                self._abort(failure)
            self._free.put(connection)

    def submit(self, client: int, message: Any) -> Future[Any]:
        """Queue a message, and return its future reply."""
        with self._lock:
            self._sent[client] += 1
            reply = self._threads.submit(self._deliver, client, message, self._sent[client], self._latest.get(client))
            self._latest[client] = reply
        return reply

    def record_failure(self, client: int, reason: str) -> None:
        with self._lock:
            self._activity.failures.failed(str(client), Failure(Cause.USER_ERROR, reason))

    def take_news(self) -> tuple[ClientActivity, dict[int, bytes]]:
        """Return `Report.activity` and `Report.states`."""
        with self._lock:
            changed = self._changed_states
            self._changed_states = {}
            return deepcopy(self._activity), changed

    def close(self) -> None:
        """Drop the queued messages, and let the processes end."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        idle = [self._free.get() for _ in range(self._free.qsize())]
        with suppress(OSError):
            for connection in idle:
                connection.send(None)
            for connection in idle:
                os.waitpid(self._pids[connection], 0)

    def _deliver(self, client: int, message: Any, number: int, previous: Future[Any] | None) -> Any:
        if previous is not None:
            wait([previous])
        with self._lock:
            stored = self._states.execute("SELECT state FROM states WHERE client = ?", (client,)).fetchone()
        connection = self._free.get()
        with suppress(OSError):  # `_receive` reports the end of the process
            connection.send((client, number, message, stored[0] if stored else b""))
        reply, state = self._receive(connection, f"running client {client}")
        self._free.put(connection)
        if reply.has_error():
            self.record_failure(client, str(reply.error.reason))
        with self._lock:
            if state is not None:
                self._store_state(client, state)
            if self._sent[client] == number:
                del self._latest[client]
            self._count_reply(client, message, reply)
        return reply

    def _receive(self, connection: Connection, activity: str) -> Any:
        try:
            return connection.recv()
        except (EOFError, OSError):
            code = os.waitstatus_to_exitcode(os.waitpid(self._pids[connection], 0)[1])
            self._abort(Failure(Cause.USER_ERROR, f"the process {activity} {CommandExit(code, False, ()).describe()}"))

    def _store_state(self, client: int, state: bytes) -> None:
        try:
            self._states.execute("REPLACE INTO states VALUES (?, ?)", (client, state))
        except (sqlite3.Error, OverflowError) as error:
            problem = f"the state of client {client} cannot be stored: {error}. It needs room in TMPDIR, and under 1 GB"
            self._abort(Failure(Cause.USER_ERROR, problem))
        if self._settings.reports_states:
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


def _fork_client(project: FlowerProject, settings: ProjectSettings) -> tuple[Connection, int]:
    ours, theirs = Pipe()
    if pid := os.fork():
        theirs.close()
        return ours, pid
    try:
        ours.close()
        _serve_messages(theirs, project, settings)
        finish_fork()
    finally:
        os._exit(0)


def _serve_messages(connection: Connection, project: FlowerProject, settings: ProjectSettings) -> None:
    """Answer each message with the reply and the client's new state, which is None if it has not changed."""
    keep_freed_memory()
    try:
        run_config = project.build_run_config(settings.run_config)
        seed_process(settings.seed)
        app = load_app(project, "clientapp", ClientApp)
    except BaseException as error:
        connection.send(classify_error(error))
        return
    connection.send(None)
    last_traceback = ""
    for client, number, message, state in iter(connection.recv, None):
        node_config = {"partition-id": client, "num-partitions": settings.clients}
        context = Context(RUN_ID, message.metadata.dst_node_id, node_config, decode_state(state), dict(run_config))
        try:
            seed_process(derive_seed(settings.seed, f"client {client}", number))
            reply = app(message, context)
            if not isinstance(reply, Message):
                raise ClientResultInvalid(f"{type(reply).__name__} instead of a Message")
            new_state = encode_state(context.state)
            connection.send((reply, None if new_state == state else new_state))
        except (Exception, SystemExit) as error:  # as in Flower, the strategy decides what a failure means
            failure = classify_error(error)
            is_new = failure.traceback not in ("", last_traceback)
            last_traceback = failure.traceback
            print(f"client {client} failed: {failure.traceback if is_new else failure.message}", file=sys.stderr)
            reply = Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, failure.message), reply_to=message)
            connection.send((reply, None))
