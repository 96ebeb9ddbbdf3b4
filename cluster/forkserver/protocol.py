"""The fork server's wire protocol."""

from __future__ import annotations

import json
import socket
import struct
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Self

HEAD = struct.Struct("!I?")
"""Request header: body size, and whether the child outlives the requester. Sent with the child's fds 0, 1, 2."""

STREAMS = 3


@dataclass(frozen=True, slots=True)
class Request:
    """A fork request.

    Attributes:
        entry, argument, path: See `cluster.child_process_entry_points.call_entry`.
        name: Process name in `ps -o comm` and `top`, at most 15 bytes.
        environment: Replaces the fork server's environment.
        folder: Working directory.
        niceness: Minimum niceness: the requester's, which Ray sets for its workers.
        mask: The umask.
    """

    entry: str
    argument: str
    name: str
    path: Sequence[str]
    environment: Mapping[str, str]
    folder: str
    niceness: int
    mask: int

    def to_bytes(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_bytes(cls, body: bytes) -> Self:
        return cls(**json.loads(body))


def send_status(connection: socket.socket, **fields: int | str) -> None:
    """Send one JSON line with `pid`, `told` (an uncaught exception) or `status` (the child's exit code)."""
    connection.sendall(json.dumps(fields).encode() + b"\n")
