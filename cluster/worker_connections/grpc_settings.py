"""Settings of the gRPC connections, on both ends."""

import os
from hashlib import sha256
from pathlib import Path

import grpc

from ripieno.cluster.shared_memory import can_read_spilled
from ripieno.cluster.worker_connections.addresses_and_credentials import SessionCredentials

PROTOCOL = 2
"""Protocol version; both ends must match."""

MESSAGE_BYTES = 4 << 20
"""Maximum message size. Larger values are sent in chunks."""

WINDOW_BYTES = 8 << 20
"""Bytes in flight on one stream: 160 MB/s at a round trip of 50 ms."""

REPLIES = 4
"""Keep-alive messages that the receiver of a value sends per heartbeat interval."""

SERVER_NAME = "ripieno-engine"
"""The name in the engine's certificate, regardless of its address."""

SOCKET_FILE, FRAMES_FILE = ".sessions", ".frames"
"""In the engine's shared folder: the unix sockets of gRPC, and of frames."""

TOKEN_FILE = ".host-token"
"""File in the engine's shared folder. A worker that reads `make_host_token` from it shares memory with the engine."""


def make_host_token(secret: str) -> bytes:
    """Return the content of TOKEN_FILE for the engine with this secret.

    The folder alone proves nothing: a killed engine leaves one behind, and the run may have resumed on another host.
    """
    return sha256(f"the host of {secret}".encode()).digest()


def read_host_token(endpoint: SessionCredentials) -> bytes:
    """Return the host token, or b"" if the engine's shared folder is partly hidden, stale or another user's."""
    folder, token = Path(endpoint.folder), make_host_token(endpoint.secret)
    try:
        is_usable = folder.stat().st_uid == os.geteuid() and can_read_spilled(folder)
        return token if is_usable and (folder / TOKEN_FILE).read_bytes() == token else b""
    except OSError:
        return b""


def make_connection_options(heartbeat_s: float) -> list[tuple[str, int]]:
    """A peer that is stopped or cut off is noticed after 1 to 1.5 heartbeats.

    ping_timeout_ms is needed beside the keep-alive's own timeout: without it gRPC waits 60 s for the answer. That
    limit holds for every ping, also for one that waits behind data on a slow link. So gRPC's bandwidth probes, which
    are pings, are replaced by a fixed window. Keep-alive pings are sent only after a heartbeat of silence, and the
    receiver of a value is never silent for that long.
    """
    heartbeat_ms = int(heartbeat_s * 1000)
    return [
        ("grpc.keepalive_time_ms", heartbeat_ms),
        ("grpc.keepalive_timeout_ms", heartbeat_ms // 2),
        ("grpc.http2.ping_timeout_ms", heartbeat_ms // 2),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", heartbeat_ms // 2),
        ("grpc.http2.max_ping_strikes", 0),
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
        ("grpc.max_receive_message_length", MESSAGE_BYTES),
        ("grpc.max_send_message_length", MESSAGE_BYTES),
    ]


def open_channel(endpoint: SessionCredentials) -> grpc.Channel:
    """Open a channel to the engine's address, or to its Unix socket if it has none. Raises OSError."""
    options: list[tuple[str, int | str]] = [*make_connection_options(endpoint.heartbeat_s)]
    options.append(("grpc.use_local_subchannel_pool", 1))
    if endpoint.own_files:  # a site: honors the HTTP proxy in its environment
        credentials = grpc.ssl_channel_credentials(*(Path(file).read_bytes() for file in endpoint.own_files))
        return grpc.secure_channel(endpoint.address, credentials, options)
    options.append(("grpc.enable_http_proxy", 0))
    if not endpoint.address:
        return grpc.insecure_channel(f"unix:{endpoint.socket}", options)
    credentials = grpc.ssl_channel_credentials(endpoint.certificate.encode())
    options.append(("grpc.ssl_target_name_override", SERVER_NAME))
    return grpc.secure_channel(endpoint.address, credentials, options)
