"""Short notices that all processes on a machine can read, and that vanish with the process that posted them.

A notice is the name of an abstract Unix socket that accepts no connection. It needs no file and no daemon, and reaches
the runs of other users and other Ray instances.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Set
from pathlib import Path

PREFIX = "ripieno-memory:"


def post_notice(text: str) -> socket.socket:
    """Post up to 90 characters, until the returned socket is closed. Raises OSError if that text is posted already."""
    holder = socket.socket(socket.AF_UNIX)
    try:
        holder.bind(f"\0{PREFIX}{text}")
    except OSError:
        holder.close()
        raise
    return holder


def read_notices() -> list[str]:
    try:
        sockets = Path("/proc/net/unix").read_text(encoding="ascii", errors="replace")
    except OSError:
        return []
    return re.findall(rf" @{PREFIX}(\S+)$", sockets, re.MULTILINE)


class OwnNotices:
    """A changing set of posted notices."""

    def __init__(self) -> None:
        self._holders: dict[str, socket.socket] = {}

    def replace(self, texts: Set[str]) -> None:
        for text in texts - self._holders.keys():
            self._holders[text] = post_notice(text)
        for text in self._holders.keys() - texts:
            self._holders.pop(text).close()
