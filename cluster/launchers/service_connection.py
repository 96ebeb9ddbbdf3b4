"""A confined process's connection to its launcher service, which makes its calls to the controller's Ray cluster."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Mapping
from threading import Lock, Thread
from typing import Any

import msgspec
import structlog

from ripieno.cluster.fork_hooks import close_on_fork
from ripieno.cluster.launchers.call_channel import CallChannel, ChannelClosed

SERVICE_VARIABLE = "RIPIENO_LAUNCHER"
"""Environment variable with a `ServiceAddress`."""


class ServiceAddress(msgspec.Struct, frozen=True):
    """The path of a service's socket, the secret that a connection begins with, and the address of its cluster."""

    socket: str
    key: str
    cluster: str

    def to_variables(self) -> dict[str, str]:
        return {SERVICE_VARIABLE: msgspec.json.encode(self).decode()}


class ServiceConnection(CallChannel):
    """The calling end.

    Attributes:
        launchers: The IDs of the launchers that are open.
    """

    def __init__(self, address: ServiceAddress) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            try:
                connection.connect(address.socket)
                connection.sendall(address.key.encode())
            except OSError as error:
                raise ChannelClosed from error
            super().__init__(connection)
        close_on_fork(self.fileno())
        self.launchers = set[str]()
        self.handlers["log"] = _log
        Thread(target=self._serve_or_exit, name="launcher service", daemon=True).start()

    def _serve_or_exit(self) -> None:
        self.serve()
        if self.launchers:  # Ray ends its driver when the head dies, and the members with it
            print(f"error: {ChannelClosed()}", file=sys.stderr, flush=True)
            os._exit(1)


_connections: dict[int, ServiceConnection] = {}  # by process
_lock = Lock()


def find_service(address: str | None) -> ServiceConnection | None:
    """Return this process's connection if it is confined and this is its controller's cluster. Raises ClusterError."""
    if not (text := os.environ.get(SERVICE_VARIABLE)):
        return None
    service = msgspec.json.decode(text, type=ServiceAddress)
    if address != service.cluster:
        return None
    with _lock:
        if (connection := _connections.get(os.getpid())) is None or connection.is_closed:
            connection = _connections[os.getpid()] = ServiceConnection(service)
        return connection


def _log(level: str, event: Mapping[str, Any]) -> None:
    getattr(structlog.get_logger(), level)(**event)
