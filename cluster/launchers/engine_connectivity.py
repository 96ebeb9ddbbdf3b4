"""A check that nodes can connect to the engine. Ray's own ports may be open while the engine's is not."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any

import ray

from ripieno.cluster.launchers.errors import EngineUnreachable

CONNECT_S = 8.0
"""A node that opens no TCP connection within this time cannot reach the engine. It covers three lost packets."""

CHECKS_S = 30.0
"""Longest wait for the checks of a run's first members, which includes starting their actors."""


def require_engine_reachable(address: str) -> None:
    """Open and close a TCP connection to host:port. Raises EngineUnreachable."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host, int(port)), CONNECT_S).close()
    except OSError as error:
        raise EngineUnreachable(socket.gethostname(), address, error.strerror or str(error)) from None


def wait_for_checks(checks: Sequence[Any]) -> None:
    """Wait for Ray calls of `require_engine_reachable`, ignoring those whose actor is slow or lost.

    Raises:
        EngineUnreachable: For the first node that cannot connect.
    """
    for check in ray.wait(list(checks), num_returns=len(checks), timeout=CHECKS_S)[0] if checks else ():
        try:
            ray.get(check)
        except ray.exceptions.RayError as error:
            if isinstance(cause := getattr(error, "cause", None), EngineUnreachable):
                raise cause from None
