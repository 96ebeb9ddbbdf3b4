"""The messages between a worker and the process of a project's server."""

from __future__ import annotations

from typing import Any

from msgspec import Struct, field

from ripieno.orchestrator.verbs.federate.strategy.excluded_clients import ExcludedClients


class ProjectSettings(Struct, frozen=True):
    """The `flower` section, with the run's seed.

    Attributes:
        processes: The number of clients that run at a time.
        reports_states: Fill in `Report.states`.
    """

    project: str
    clients: int
    run_config: dict[str, Any]
    seed: int
    processes: int = 1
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
