"""The HTTP server of the web UI."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import uvicorn

from ripieno.cluster.gpus_and_address import get_host_address
from ripieno.cluster.sessions import Address
from ripieno.orchestrator.ui.app import create_app
from ripieno.orchestrator.ui.auth import Authenticator
from ripieno.orchestrator.ui.data_source import Source
from ripieno.orchestrator.ui.security import is_local

WILDCARD_HOSTS = ("0.0.0.0", "::")

SHUTDOWN_GRACE_S = 1
"""Shutdown grace period for open responses. Event streams never end by themselves."""


def serve(
    address: Address,
    state: Path,
    describe_run: Callable[[Path], str],
    certificate: Path | None,
    notify: Callable[[str], None],
) -> None:
    """Serve until Ctrl-C. Sign-in is required unless the address is a loopback address.

    Args:
        describe_run: Function that returns the output of `ripieno show` for a run's folder.
        certificate: PEM file with the certificate and key, or None for plain HTTP.
        notify: Callback that receives the server's URL.

    Raises:
        OSError: The address cannot be bound.
    """
    authenticator = None if is_local(address.host) else Authenticator(state)
    config = uvicorn.Config(
        create_app(Source(state, describe_run), authenticator),
        log_level="error",
        server_header=False,
        timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
        ssl_certfile=certificate,
    )
    with address.listen() as listening:
        host = get_host_address() if address.host in WILDCARD_HOSTS else address.host
        bound = Address(host, listening.getsockname()[1])
        notify(f"{'https' if certificate else 'http'}://{bound}")
        uvicorn.Server(config).run([listening])
