"""The addresses and credentials that a worker needs to connect to an engine, and parsing of host:port."""

from __future__ import annotations

import json
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Self


@dataclass(frozen=True, slots=True)
class SessionCredentials:
    """Connection details that a launcher hands to a worker. Contains a secret: keep it off command lines and logs.

    For a site, `run`, `secret` and `socket` are "", and `folder` is the prefix of the site's own folder.

    Attributes:
        socket: Path of the Unix socket, for workers on the engine's host.
        folder: The engine's shared-memory folder.
        address: host:port, or "" if the engine serves no other host.
        certificate: The PEM certificate of the TLS server at `address`.
        heartbeat_s: Interval between heartbeats.
        own_files: A site's CA certificate, key and certificate. Read for each connection, so they can be rotated.
    """

    run: str
    secret: str
    socket: str
    folder: str
    address: str = ""
    certificate: str = ""
    heartbeat_s: float = 2.0
    own_files: tuple[str, ...] = ()

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        return cls.from_dict(json.loads(text))

    @classmethod
    def from_dict(cls, given: Mapping[str, Any]) -> Self:
        """Build an instance from the output of `asdict`, possibly after a JSON round trip."""
        return cls(**{**given, "own_files": tuple(given["own_files"])})

    def __repr__(self) -> str:
        return f"{type(self).__name__}(run={self.run!r}, socket={self.socket!r}, address={self.address!r})"


class Refused(Exception):
    """The engine rejected this worker permanently."""

    def __init__(self, worker: str, reason: str) -> None:
        super().__init__(worker, reason)
        self.worker, self.reason = worker, reason

    def __str__(self) -> str:
        return f"the engine rejected worker {self.worker}: {self.reason}"


class AddressInvalid(Exception):
    """A string is not a valid host:port."""

    def __init__(self, given: str, problem: str) -> None:
        super().__init__(given, problem)
        self.given, self.problem = given, problem

    def __str__(self) -> str:
        return f"{self.given!r} is not a valid HOST:PORT: {self.problem}"


@dataclass(frozen=True, slots=True)
class Address:
    """A network address. Port 0 means any free port. As a string, an IPv6 address is in brackets."""

    host: str
    port: int

    @classmethod
    def from_text(cls, text: str) -> Self:
        """Parse host:port. Raises AddressInvalid."""
        host, colon, port = text.rpartition(":")
        if not colon or not host:
            raise AddressInvalid(text, "use the form engine.example:7000 or 127.0.0.1:7000")
        if not (port.isascii() and port.isdigit() and int(port) <= 65535):
            raise AddressInvalid(text, f"the port must be from 0 to 65535, got {port!r}")
        if ":" in host and not (host.startswith("[") and host.endswith("]")):
            raise AddressInvalid(text, "write an IPv6 address in brackets, like [::1]:7000")
        return cls(host.removeprefix("[").removesuffix("]"), int(port))

    def with_port(self, port: int) -> Self:
        return replace(self, port=port)

    def listen(self) -> socket.socket:
        """Return a non-blocking socket that listens at this address. Raises OSError."""
        (family, _, _, _, where), *_ = socket.getaddrinfo(
            self.host, self.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        listener = socket.create_server(where[:2], family=family, backlog=128)
        listener.setblocking(False)
        return listener

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"
