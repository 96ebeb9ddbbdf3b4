"""The addresses and credentials that a worker needs to connect to an engine."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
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
        return cls.of(json.loads(text))

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Self:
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
