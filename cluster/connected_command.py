"""A supervised child process with a private connection to its parent."""

from __future__ import annotations

import os
import secrets
import socket
import struct
import sys
from collections.abc import Mapping
from contextlib import suppress
from multiprocessing.connection import Connection

from ripieno.cluster.child_process_entry_points import make_python_command
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.subprocess_supervision import SupervisedCommand

POLL_S = 0.1


def start_connected(
    module: str, variables: Mapping[str, str], grace_s: float, fork_server: ForkServer | None
) -> tuple[SupervisedCommand, Connection | None]:
    """Run a module that calls `connect_to_parent`: as a program, or its function `run_in_fork` in a fork of a server.

    The connection is None if the process has ended without making it.
    """
    address = f"ripieno-{secrets.token_hex(16)}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{address}")
        listener.listen()
        listener.settimeout(POLL_S)
        arguments = [f"{module}:run_in_fork", address] if fork_server else make_python_command(module, address)
        command = SupervisedCommand(
            arguments, env=variables, grace_s=grace_s, on_line=_print_line, fork_server=fork_server
        )
        while command.wait(0) is None:
            with suppress(TimeoutError), listener.accept()[0] as peer:
                _, user, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
                if user == os.getuid():  # any user can connect to an abstract socket
                    return command, Connection(peer.detach())
    return command, None


def connect_to_parent() -> Connection:
    """Return the child's end of the connection, and remove its address from `sys.argv`."""
    with socket.socket(socket.AF_UNIX) as channel:
        channel.connect(f"\0{sys.argv.pop(1)}")
        return Connection(channel.detach())


def _print_line(stream: str, line: str) -> None:
    """Pass on a line of output. It goes to stderr, because a command's stdout may be reserved for JSON."""
    with suppress(OSError, ValueError):
        sys.stderr.write(f"{line}\n")
