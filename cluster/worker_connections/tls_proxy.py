"""The TLS proxy for sites: terminates TLS, identifies each site by its certificate, and forwards to the gRPC server.

gRPC's own TLS is not used because it does not report who failed a handshake or why, waits two minutes for silent
clients, and does not limit pending handshakes. Here failures are logged, unauthenticated clients reach only OpenSSL,
and a flood of them cannot lock out a site.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from ipaddress import IPv6Address, ip_address, ip_network
from itertools import count
from typing import Any
from urllib.parse import unquote

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.certificates import CertificateInvalid, Identity, load_server, parse_site_uris
from ripieno.cluster.worker_connections.addresses_and_credentials import Address
from ripieno.cluster.worker_connections.federated_site_authentication import Sites

MAX_HANDSHAKES = 64
"""Maximum concurrent handshakes."""

MAX_PER_ORIGIN = 8

KNOWN_ORIGIN_S, NEW_ORIGIN_S = 10.0, 5.0
"""Handshake timeouts for an origin that a site has connected from before, and for any other."""


class PendingHandshakes:
    """Pending handshakes. Every connection is accepted, and the oldest one is evicted when a limit is reached.

    The victim comes from the same origin if that is at its limit, otherwise from the busiest origin that no site has
    used. A handshake takes milliseconds, so the victims are silent connections.

    `who` is any connection key; for `origin` see `get_origin`.
    """

    def __init__(self) -> None:
        self._origins: dict[Hashable, str] = {}  # in order of arrival
        self._site_origins: dict[str, str] = {}  # last origin of each site

    def register(self, connection: Hashable, origin: str) -> Hashable | None:
        """Register a connection and return the one to evict, if any."""
        victim = self._choose_victim(origin)
        if victim is not None:
            self.discard(victim)
        self._origins[connection] = origin
        return victim

    def discard(self, connection: Hashable) -> None:
        """Forget a connection that closed or finished its handshake. Unknown ones are ignored."""
        self._origins.pop(connection, None)

    def record_site_origin(self, site: str, origin: str) -> None:
        """Record that a site authenticated from this origin."""
        self._site_origins[site] = origin

    def patience_s(self, origin: str) -> float:
        """Return the handshake timeout for this origin."""
        return KNOWN_ORIGIN_S if origin in self._site_origins.values() else NEW_ORIGIN_S

    def _choose_victim(self, origin: str) -> Hashable | None:
        same = [connection for connection, source in self._origins.items() if source == origin]
        if len(same) >= MAX_PER_ORIGIN:
            return same[0]
        if len(self._origins) < MAX_HANDSHAKES:
            return None
        known, per_origin = set(self._site_origins.values()), Counter(self._origins.values())
        return max(
            self._origins,
            key=lambda connection: (self._origins[connection] not in known, per_origin[self._origins[connection]]),
        )


def get_origin(host: str) -> str:
    """Return the IPv4 address, or the IPv6 /64 network, which usually belongs to one customer."""
    address = ip_address(host.partition("%")[0])
    if not isinstance(address, IPv6Address):
        return str(address)
    return str(address.ipv4_mapped or ip_network((address, 64), strict=False))


CLOSE_S = 1.0

MAX_SITE_CONNECTIONS = 8
"""Maximum concurrent connections per site. It needs one, and a second until a broken one is noticed."""

EVICTED = (
    "the connection was closed before the client sent a certificate, because too many TLS handshakes were pending; if "
    "the client is one of this run's sites, it reconnects automatically"
)
BUFFER_BYTES = 1 << 18
ACCEPT_PAUSE_S = 0.2  # after accept() fails, for example for lack of descriptors

log = structlog.get_logger(__name__)


class TlsProxy:
    """TLS proxy in front of the gRPC server's Unix socket `server`. Runs on the server's thread.

    Each connection is forwarded from its own Unix socket, whose name `identify_site` maps to the site. The socket
    folder is private, so other users cannot forge such a name.

    Cost: On loopback with 2 busy cores, 140 MB/s to a site, 160 MB/s back, and 0.46 ms for an empty round trip.
    """

    def __init__(self, sites: Sites, server: str) -> None:
        self._server, self._listening, self._report = server, sites.address, sites.refused
        self._tls = ServerTls(sites.identity, sites.address.host)
        self._names = (f"{server}-{number}" for number in count())
        self._sites: dict[str, str] = {}  # site by the name of its forwarding socket
        self._handshakes = PendingHandshakes()
        self._forwarding: set[asyncio.Task[None]] = set()

    async def open(self) -> str:
        """Start listening and return host:port. Raises OSError."""
        self._listener = self._listening.listen()
        self._accepting = asyncio.create_task(self._accept())
        return str(self._listening.with_port(self._listener.getsockname()[1]))

    def identify_site(self, peer: str) -> str:
        """Return the site behind a gRPC peer, or "" if the peer did not connect through this proxy."""
        return self._sites.get(unquote(peer).removeprefix("unix:"), "")

    async def close(self) -> None:
        """Stop accepting, flush the server's last messages, and close all connections. Takes at most 2 * CLOSE_S."""
        self._accepting.cancel()
        self._listener.close()
        carried = list(self._forwarding)
        if carried:
            await asyncio.wait(carried, timeout=CLOSE_S)
        for task in carried:
            task.cancel()
        await asyncio.gather(self._accepting, *carried, return_exceptions=True)

    async def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, address = await loop.sock_accept(self._listener)
            except OSError as error:
                Warn.RECOVERED.emit("site_not_accepted", reason=str(error))
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            await asyncio.sleep(0)  # accept() does not yield while connections are queued
            task = loop.create_task(self._receive(connection, _format_address(address), get_origin(address[0])))
            self._forwarding.add(task)
            task.add_done_callback(self._forwarding.discard)
            evicted = self._handshakes.register(task, get_origin(address[0]))
            if isinstance(evicted, asyncio.Task):
                evicted.cancel(EVICTED)

    async def _receive(self, connection: socket.socket, peer: str, origin: str) -> None:
        """Handle one connection, from the TLS handshake to its end."""
        reader = asyncio.StreamReader(BUFFER_BYTES)
        protocol = asyncio.StreamReaderProtocol(reader)
        loop = asyncio.get_running_loop()
        try:
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol,
                connection,
                ssl=self._tls.context(),
                ssl_handshake_timeout=self._handshakes.patience_s(origin),
                ssl_shutdown_timeout=CLOSE_S,
            )
        except OSError as error:  # includes TLS errors
            self._report_rejection(peer, _explain_handshake_error(error))
            connection.close()
            return
        except asyncio.CancelledError as cancelled:
            connection.close()
            if cancelled.args == (EVICTED,):
                self._report_rejection(peer, EVICTED)
            raise
        finally:
            self._handshakes.discard(asyncio.current_task())
        try:
            sites = _get_peer_sites(transport)
            if reason := self._check_connection(sites):
                self._report_rejection(peer, reason)
                return
            self._handshakes.record_site_origin(sites[0], origin)
            await self._forward_connection(sites[0], reader, asyncio.StreamWriter(transport, protocol, reader, loop))
        finally:
            transport.abort()

    def _report_rejection(self, peer: str, reason: str) -> None:
        Warn.REFUSED.emit("site_refused", peer=peer, reason=reason)
        self._report(peer.rpartition(":")[0], reason)

    def _check_connection(self, sites: tuple[str, ...]) -> str:
        if len(sites) != 1:
            return "the client's certificate contains no site name; use a site certificate from `ripieno certs init`"
        if sum(site == sites[0] for site in self._sites.values()) >= MAX_SITE_CONNECTIONS:
            return f"site {sites[0]!r} already has {MAX_SITE_CONNECTIONS} connections"
        return ""

    async def _forward_connection(self, site: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward bytes in both directions until either end closes."""
        name = next(self._names)
        self._sites[name] = site
        try:
            with suppress(OSError):  # either end is gone
                server_reader, server_writer = await self._connect_as(name)
                try:
                    await _wait_for_first(_pump(reader, server_writer), _pump(server_reader, writer))
                    writer.close()
                    await writer.wait_closed()
                finally:
                    server_writer.transport.abort()
        finally:
            del self._sites[name]

    async def _connect_as(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the server from a socket bound to `name`."""
        local = socket.socket(socket.AF_UNIX)
        local.setblocking(False)
        try:
            local.bind(name)
            try:
                await asyncio.get_running_loop().sock_connect(local, self._server)
            finally:
                os.unlink(name)  # noqa: PTH108 (the connection keeps the name)
            return await asyncio.open_unix_connection(sock=local, limit=BUFFER_BYTES)
        except BaseException:
            local.close()
            raise


def _get_peer_sites(transport: asyncio.BaseTransport) -> tuple[str, ...]:
    names: Any = transport.get_extra_info("peercert").get("subjectAltName", ())
    return parse_site_uris(value for kind, value in names if kind == "URI")


def _explain_handshake_error(error: OSError) -> str:
    """Explain a failed handshake to the server's operator."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client certificate is invalid: {error.verify_message}{_make_ca_hint(error.verify_message)}"
    if isinstance(error, ssl.SSLError):
        if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return "the client presented no certificate"
        return f"the TLS handshake failed: {error.reason or error}"
    reason = str(error) or type(error).__name__
    return (
        f"the client disconnected or timed out before presenting a certificate ({reason}); this happens when a site's "
        "certificates come from a different CA"
    )


def _make_ca_hint(verify_message: str) -> str:
    return " (signed by a different CA)" if "issuer" in verify_message or "self-signed" in verify_message else ""


def _format_address(address: Any) -> str:
    return str(Address(*address[:2]))


async def _pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    while data := await source.read(BUFFER_BYTES):
        sink.write(data)
        await sink.drain()


async def _wait_for_first(*pumps: Any) -> None:
    tasks = [asyncio.create_task(pump) for pump in pumps]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class ServerTls:
    """TLS context of a server that listens on `host`. Raises OSError if the files cannot be read."""

    def __init__(self, identity: Identity, host: str) -> None:
        self._identity, self._host = identity, host
        self._served_files = _read_files(identity)
        self._context = _make_context(identity)

    def context(self) -> ssl.SSLContext:
        """Return the context for the current files, or the last valid one while they are being replaced.

        Cost: 0.1 ms unless the files have changed.
        """
        try:
            now = _read_files(self._identity)
            if now != self._served_files:
                self._served_files = now
                self._context = _make_context(load_server(self._identity.folder, self._host))
                log.info("certificates_renewed", folder=str(self._identity.folder))
        except (CertificateInvalid, OSError) as error:
            Warn.RECOVERED.emit("certificates_not_renewed", reason=str(error))
        return self._context


def _read_files(identity: Identity) -> tuple[bytes, ...]:
    return tuple(file.read_bytes() for file in identity.files)


def _make_context(identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(identity.certificate_file, identity.key_file)
    context.load_verify_locations(identity.authority_file)
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["h2"])
    return context
