"""Worker sessions: one stream per worker for work items, results, and values where memory is not shared.

Messages are framed over a Unix socket if worker and engine share memory, and use gRPC otherwise. The engine's side
(`server`, `sites`) is not imported here, so that workers start faster.
"""

from ripieno.cluster.worker_connections.addresses_and_credentials import (
    Address,
    AddressInvalid,
    Refused,
    SessionCredentials,
)
from ripieno.cluster.worker_connections.connected_worker_state import Peer
from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.cluster.worker_connections.worker_side_client import EngineGone, WorkerSession

__all__ = [
    "Address",
    "AddressInvalid",
    "EngineGone",
    "Peer",
    "ReceivedWork",
    "Refused",
    "SessionCredentials",
    "WorkerSession",
]
