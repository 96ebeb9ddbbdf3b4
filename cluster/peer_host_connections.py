"""Connections between the hosts of a multi-host worker: its first host connects to a listener on each other host.

Both ends authenticate with the run's secret. Like torch.distributed traffic, the connection is not encrypted.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge

from ripieno.cluster.fork_hooks import close_on_fork

PEER_HOSTS_ENV = "RIPIENO_FURTHER_HOSTS"
"""Environment variable on the first host: the other hosts' addresses, separated by spaces."""

AUTH_TIMEOUT_S = 30
"""Timeout for authentication. A process on a busy host may still be starting."""

SILENCE_TIMEOUT_S = 6
"""Time after which an unresponsive host counts as lost."""


def get_peer_hosts() -> Sequence[str]:
    """Return host:port of each of this worker's other hosts."""
    return os.environ.get(PEER_HOSTS_ENV, "").split()


def connect_to_peer(address: str, secret: str) -> Connection:
    """Connect and authenticate. Raises OSError or AuthenticationError."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=AUTH_TIMEOUT_S) as sock:
        sock.settimeout(None)
        return _authenticate(sock, secret, is_client=True)


def accept_peers(listener: socket.socket, secret: str) -> Iterator[Connection]:
    """Yield authenticated incoming connections, forever."""
    while True:
        sock, _ = listener.accept()
        connection = None
        with sock, suppress(OSError, EOFError, AuthenticationError, AssertionError):
            connection = _authenticate(sock, secret, is_client=False)
        if connection is not None:
            yield connection


def get_local_address(connection: Connection) -> str:
    """Return this host's address on the connection."""
    with socket.socket(fileno=os.dup(connection.fileno())) as sock:
        address: str = sock.getsockname()[0]
    return address


def find_interface(address: str) -> str:
    """Return the name of the network interface that has this address."""
    import psutil  # imported late: most workers have a single host

    return next(
        name for name, entries in psutil.net_if_addrs().items() if any(address == entry.address for entry in entries)
    )


def _authenticate(sock: socket.socket, secret: str, *, is_client: bool) -> Connection:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENCE_TIMEOUT_S // 3)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, SILENCE_TIMEOUT_S // 3)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_TIMEOUT_S * 1000)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", AUTH_TIMEOUT_S, 0))
    connection = Connection(os.dup(sock.fileno()))
    close_on_fork(connection.fileno())  # a process forked by user code would keep it open
    for challenge in (answer_challenge, deliver_challenge) if is_client else (deliver_challenge, answer_challenge):
        challenge(connection, secret.encode())
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, 0))
    return connection
