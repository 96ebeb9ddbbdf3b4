"""Sites on loopback: a certificate authority, a server and client credentials."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc

from ripieno.cluster.certificates import init_certificates, load_server, load_site
from ripieno.cluster.worker_connections import Address, SessionCredentials
from ripieno.cluster.worker_connections.federated_site_authentication import Sites, make_site_credentials

HOST = "127.0.0.1"


def make_authority(folder: Path, *names: str, days: int = 365) -> Path:
    """Create a CA folder with certificates for a local server and for these sites."""
    init_certificates(folder, [HOST], names, days)
    return folder


def make_site_settings(folder: Path, *names: str, **options: Any) -> Sites:
    """Return the settings of a server on a free port that admits these sites."""
    return Sites(Address(HOST, 0), load_server(folder / "server", HOST), frozenset(names), **options)


def load_credentials(folder: Path, name: str, address: str, memory: Path) -> SessionCredentials:
    """Return a site's credentials. `memory` is the folder for its values."""
    return make_site_credentials(Address.from_text(address), load_site(folder / f"site-{name}"), memory)


def open_channel(address: str, root: Path, client: Path | None, *options: tuple[str, str | int]) -> grpc.Channel:
    """Open a channel that trusts the CA in `root` and presents the certificate in `client`, if any."""
    pair = (None, None) if client is None else ((client / "key.pem").read_bytes(), (client / "cert.pem").read_bytes())
    credentials = grpc.ssl_channel_credentials((root / "ca.pem").read_bytes(), *pair)
    return grpc.secure_channel(address, credentials, [("grpc.use_local_subchannel_pool", 1), *options])
