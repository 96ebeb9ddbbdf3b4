"""The processes of a Flower project's server and clients, as their workers see them."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from time import monotonic

import torch

from ripieno.orchestrator.engine.core.messages import Cause, Failure
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.federate.flower.simulation.reports import (
    Outgoing,
    PickledReply,
    ProjectSettings,
    Report,
    ServerNews,
    ServerRequest,
)
from ripieno.orchestrator.federate.flower.strategy.message_routing import POLL_S
from ripieno.orchestrator.runtime.workers.isolated_process import EXIT_S, IsolatedProcess
from ripieno.trainers import Tensors, fingerprint

SERVER_MODULE = "ripieno.orchestrator.federate.flower.simulation.server_process"
CLIENT_MODULE = "ripieno.orchestrator.federate.flower.simulation.client_process"


def compute_checksum(weights: Tensors) -> int:
    """Return 48 bits of the weights' hash, which a metric holds exactly."""
    return int(fingerprint(weights)[:12], 16)


@contextmanager
def _forbid_retries() -> Iterator[None]:
    """Mark a failure within the block as one that another attempt would only repeat."""
    try:
        yield
    except WorkFailed as error:
        if error.failure.cause is Cause.PREEMPTED:
            raise
        raise WorkFailed(error.failure._replace(cause=Cause.UNFIT)) from None


class ClientSession:
    """A process with the ClientApp, which takes one message at a time, for any client."""

    def __init__(self, settings: ProjectSettings) -> None:
        self._process = IsolatedProcess("the ClientApp", CLIENT_MODULE, settings)
        self._is_loaded = False
        self._running: Hashable = None
        self._replies: dict[Hashable, PickledReply] = {}

    def wait_until_loaded(self, interrupted: Callable[[], bool]) -> None:
        """Wait until the ClientApp is imported. Raises WorkFailed."""
        if not self._is_loaded:
            with _forbid_retries():
                self._process.receive(interrupted)
            self._is_loaded = True

    def deliver(
        self, key: Hashable, call: bytes, patience_s: float, interrupted: Callable[[], bool]
    ) -> PickledReply | None:
        """Return the reply, or None after `patience_s`. The same `key` then continues the wait. Raises WorkFailed."""
        self.wait_until_loaded(interrupted)
        while key not in self._replies:
            if self._running is None:
                self._process.send(call)
                self._running = key
            if not self._process.wait(interrupted, patience_s):
                return None
            self._replies[self._running] = self._process.receive(interrupted)
            self._running = None
        return self._replies.pop(key)

    def close(self) -> None:
        self._process.close(EXIT_S if self._running is None else 0.0)


class ServerSession:
    """A process with the ServerApp, which waits after each report.

    Attributes:
        report: The latest report.
        checksum: That of its weights.
        has_learned: The global model has changed since the first report.
    """

    def __init__(self, settings: ProjectSettings) -> None:
        self._process = IsolatedProcess("the ServerApp", SERVER_MODULE, settings)
        self._initial = 0
        self.report = Report()
        self.checksum = 0
        self.has_learned = False

    @property
    def weights(self) -> Tensors:
        return {name: torch.from_numpy(array) for name, array in self.report.arrays.items()}

    def exchange(self, request: ServerRequest, interrupted: Callable[[], bool]) -> ServerNews:
        """Pass replies to the server, and return its next report or messages. Raises WorkFailed."""
        with _forbid_retries():
            news: ServerNews = self._process.ask(request, interrupted)
        if news.report is None:
            return news
        self.report = news.report
        self.checksum = compute_checksum(self.weights)
        self._initial = self._initial or self.checksum
        self.has_learned |= self.checksum != self._initial
        if self.report.is_finished:
            self.close()
            self.require_working_clients()
        return news

    def require_checksum(self, expected: int) -> None:
        """Raise WorkFailed unless a repeated report has the weights that it had before."""
        if self.checksum != expected:
            raise self.fail_repetition()

    def fail_repetition(self) -> WorkFailed:
        """End the project, and return the error that says that its latest report has other weights than before."""
        repeated = f"round {self.report.round}" if self.report.round else "its initialization"
        return self.fail(
            f"the ServerApp's state was lost with its process, and repeating {repeated} gave other weights. The "
            "project has changed, has unseeded randomness, or reads files that it wrote. Start a new run"
        )

    def require_working_clients(self) -> None:
        """Raise WorkFailed if all training has failed so far, or all other messages have."""
        activity = self.report.activity
        successes = activity.updates if activity.requested_updates else activity.replies
        if not successes and (failures := activity.failures.rows()):
            raise self.fail(f"all clients failed, such as {failures[0][1]}")

    def fail(self, reason: str) -> WorkFailed:
        """End the project, and return the error to raise."""
        self.close()
        return WorkFailed(Failure(Cause.UNFIT, reason))

    def close(self) -> None:
        self._process.close()


class ProjectSession(ServerSession):
    """A server whose clients take turns on its own worker, as in a trial or a replay."""

    def __init__(self, settings: ProjectSettings) -> None:
        super().__init__(settings)
        self._clients = ClientSession(settings)
        self._running: Outgoing | None = None
        self._deadline_s = 0.0

    def advance(self, interrupted: Callable[[], bool] = bool) -> None:
        """Let the server run until its next report, unless it has finished. Raises WorkFailed."""
        try:
            with _forbid_retries():
                self._clients.wait_until_loaded(interrupted)
                before = self.report
                while self.report is before and not before.is_finished:
                    self._deliver_next(interrupted)
        except WorkFailed:
            self.close()
            raise

    def close(self) -> None:
        super().close()
        self._clients.close()

    def _deliver_next(self, interrupted: Callable[[], bool]) -> None:
        replies = []
        if (running := self._running) is not None:
            patience_s = max(POLL_S, self._deadline_s - monotonic())
            if reply := self._clients.deliver(running.client, running.call, patience_s, interrupted):
                replies.append(reply.data)
                self._running = None
        request = ServerRequest(replies, capacity=int(self._running is None), patience_s=0.0)
        for message in self.exchange(request, interrupted).messages:
            self._running = message
            self._deadline_s = monotonic() + message.timeout_s
