"""Flower's `Grid`, through which a ServerApp reaches the simulated clients."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from itertools import count
from math import inf
from typing import Any, NoReturn

from flwr.app import Error, Message, Metadata
from flwr.common.constant import ErrorCode
from flwr.serverapp import Grid
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

from ripieno.orchestrator.engine.core.messages import Cause, Failure
from ripieno.orchestrator.federate.flower.simulation.mailbox import Mailbox, Pending
from ripieno.orchestrator.federate.flower.simulation.reports import ProjectSettings
from ripieno.trainers.tasks.flower.project_file import flatten_table

SERVER_NODE_ID = 1
FIRST_NODE_ID = 2

WAITING_POLLS = 10
WAITING_S = 30.0
"""A server that lists the nodes this often, over this time, without sending a message, waits for more of them."""


class SimulatedGrid(Grid):  # type: ignore[misc]
    """All clients are connected from the start. Replies are returned in the order of their messages.

    Args:
        abort: Ends the simulation.

    Attributes:
        on_push: Sees the messages of the main thread before they are sent.
    """

    def __init__(self, mailbox: Mailbox, settings: ProjectSettings, abort: Callable[[Failure], NoReturn]) -> None:
        self._mailbox = mailbox
        self._abort = abort
        self.on_push: Callable[[list[Any]], None] = lambda messages: None
        self._nodes = range(FIRST_NODE_ID, FIRST_NODE_ID + settings.clients)
        self._message_ids = count()
        self._pending: dict[str, Pending] = {}
        self._polls = 0  # in different seconds, since the last message
        self._first_poll_s = 0.0
        self._last_poll_s = -inf
        run = Run.create_empty(settings.run_id)
        run.override_config = dict(flatten_table(settings.run_config))
        self.set_run(run)

    def set_run(self, run: Any) -> None:
        self._run = run
        TaskIdentity.run_id = run.run_id  # `Message` reads its sender from these
        TaskIdentity.node_id = SERVER_NODE_ID
        TaskIdentity.task_id = 1

    @property
    def run(self) -> Any:
        return self._run

    def create_message(
        self, content: Any, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Any:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> set[int]:
        if threading.current_thread() is threading.main_thread():  # a thread of Flower's lists them all the time
            self._detect_waiting()
        return set(self._nodes)

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        return self._push(messages, inf)

    def pull_messages(self, message_ids: Iterable[str]) -> list[Any]:
        self._polls = 0
        replies = []
        for message_id in sorted({known for known in message_ids if known in self._pending}, key=int):
            pending = self._pending[message_id]
            if pending.reply.done():
                replies.append(self._pending.pop(message_id).reply.result())
            elif time.time() >= _compute_expiry_s(pending.message):
                reason = f"no reply within the message's TTL of {pending.message.metadata.ttl:g} s"
                self._give_up(message_id, reason)
                replies.append(Message(Error(ErrorCode.MESSAGE_UNAVAILABLE, reason), reply_to=pending.message))
        return replies

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:
        ids = self._push(messages, inf if timeout is None else timeout)
        for message_id in ids:
            self._mailbox.wait_for_reply(self._pending[message_id])
        replies = self.pull_messages(ids)
        for message_id in filter(self._pending.__contains__, ids):
            self._give_up(message_id, f"no reply within the server's timeout of {timeout} s")
        return replies

    def require_nodes(self, needed: int) -> None:
        """End the simulation if the server is about to wait for more nodes than there are."""
        if needed > len(self._nodes):
            self._abort_waiting(f"{needed:,}")

    def _push(self, messages: Iterable[Any], timeout_s: float) -> list[str]:
        self._polls = 0
        messages = list(messages)
        if threading.current_thread() is threading.main_thread():
            self.on_push(messages)
        pushed = {}
        for message in messages:
            if (node := message.metadata.dst_node_id) not in self._nodes:
                raise ValueError(f"a message is for node {node}, which does not exist. Use grid.get_node_ids()")
            message_id = str(next(self._message_ids))
            deadline_s = min(time.time() + timeout_s, _compute_expiry_s(message))
            sent = _copy_with_id(message, message_id)
            pushed[message_id] = Pending(self._nodes.index(node), sent, deadline_s, Future())
        self._pending.update(pushed)
        self._mailbox.submit(pushed.values())
        return [*pushed]

    def _give_up(self, message_id: str, reason: str) -> None:
        self._mailbox.record_failure(self._pending.pop(message_id).client, reason)

    def _detect_waiting(self) -> None:
        now_s = time.monotonic()
        if now_s < self._last_poll_s + 1:
            return
        if not self._polls:
            self._first_poll_s = now_s
        self._last_poll_s = now_s
        self._polls += 1
        if self._polls >= WAITING_POLLS and now_s >= self._first_poll_s + WAITING_S:
            self._abort_waiting("more")

    def _abort_waiting(self, needed: str) -> NoReturn:
        problem = f"its server waits for {needed} clients, but the run has {len(self._nodes):,}"
        fix = "Raise flower.clients (federate.clients in a comparison table), or lower the strategy's minimum"
        self._abort(Failure(Cause.UNFIT, f"{problem}. {fix}"))


def _compute_expiry_s(message: Any) -> float:
    return float(message.metadata.created_at + message.metadata.ttl)


def _copy_with_id(message: Any, message_id: str) -> Any:
    given = message.metadata
    metadata = Metadata(
        run_id=given.run_id,
        message_id=message_id,
        src_node_id=given.src_node_id,
        dst_node_id=given.dst_node_id,
        reply_to_message_id="",
        group_id=given.group_id,
        created_at=given.created_at,
        ttl=given.ttl,
        message_type=given.message_type,
    )
    return Message(content=message.content, metadata=metadata)
