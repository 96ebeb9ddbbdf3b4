"""The messages between a worker and the processes of a project."""

from __future__ import annotations

from typing import Any, NamedTuple

from msgspec import Struct, field

from ripieno.orchestrator.federate.strategy.excluded_clients import ExcludedClients


class ProjectSettings(Struct, frozen=True):
    """The `flower` section, with the run's seed.

    Attributes:
        run_id: Flower's ID of the run. 0 has the server's worker draw one.
        reports_states: Fill in `Report.states`.
    """

    project: str
    clients: int
    run_config: dict[str, Any]
    seed: int
    run_id: int = 1
    reports_states: bool = False


class ClientActivity(Struct):
    """Counts of the clients' messages since the start.

    Attributes:
        replies: Successful replies of any type.
        requested_updates, updates: Training messages, and their successful replies.
        trained: Clients with such a reply.
        traffic_bytes: The size of the arrays in training messages and their replies.
    """

    replies: int = 0
    requested_updates: int = 0
    updates: int = 0
    trained: int = 0
    traffic_bytes: int = 0
    failures: ExcludedClients = field(default_factory=ExcludedClients)


class Report(Struct):
    """The server's state before its first round, after a round, or at its end.

    Attributes:
        total_rounds: The number of rounds that the server plans, or 0 if that is unknown.
        arrays: The global model as NumPy arrays, in the project's order. Empty if it is unknown.
        metrics: Those since the previous report.
        strategy: The import path of the strategy's class.
        states: The encoded `Context.state` of the clients that have changed it since the previous report.
        written: The files that the project has written.
    """

    round: int = 0
    total_rounds: int = 0
    is_finished: bool = False
    arrays: dict[str, Any] = {}
    metrics: dict[str, float] = {}
    strategy: str = ""
    activity: ClientActivity = field(default_factory=ClientActivity)
    states: dict[int, bytes] = {}
    written: list[str] = []


class ClientCall(NamedTuple):
    """A client's message with this `number`, counted from 1, and its encoded `Context.state`."""

    client: int
    number: int
    message: Any
    state: bytes


class ClientReply(NamedTuple):
    """A client's reply, its state if that has changed, and the files that it has written."""

    client: int
    message: Any
    state: bytes | None
    written: list[str]


class Outgoing(NamedTuple):
    """A pickled `ClientCall`, and the time for which the server will wait for its reply."""

    client: int
    call: bytes
    timeout_s: float


class ServerRequest(NamedTuple):
    """A request for `ServerNews`.

    Attributes:
        replies: Each is a pickled `ClientReply`.
        capacity: The most messages to return.
        patience_s: The time to wait for news while a message is unanswered.
    """

    replies: list[bytes]
    capacity: int
    patience_s: float


class ServerNews(Struct):
    """A report, or else any number of messages, each for another client.

    Attributes:
        has_more: Further messages are ready.
        is_blocked: The server does nothing until a reply or a deadline comes.
    """

    report: Report | None = None
    messages: list[Outgoing] = []
    has_more: bool = False
    is_blocked: bool = False


class PickledReply(NamedTuple):
    """A `ClientReply` that a worker passes on unopened."""

    data: bytes
    has_error: bool
