"""Forking of a member's processes on its hosts."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from ripieno.cluster.forkserver import Child, ForkServer
from ripieno.cluster.forkserver.client import Inheritance
from ripieno.cluster.launchers.launcher_interface import Member
from ripieno.cluster.log_streaming import OUTPUT_ENV, SOURCE_ENV, OutputConnection, OutputRelay
from ripieno.cluster.log_streaming.log_sender import TEXT
from ripieno.cluster.peer_host_connections import PEER_HOSTS_ENV


class Place(NamedTuple):
    """The import path, the working directory and the inheritance of a member. The defaults are this process's."""

    path: Sequence[str] = ()
    folder: str = ""
    inheritance: Inheritance | None = None


HERE = Place()


def fork_member(
    fork_server: ForkServer, member: Member, peer_addresses: Sequence[str] = (), place: Place = HERE
) -> Child:
    """Fork the member's main process, given the addresses from `fork_peer_host`. Raises ForkServerUnavailable."""
    environment = {**member.environment, PEER_HOSTS_ENV: " ".join(peer_addresses)}
    return _fork(fork_server, replace(member, environment=environment), member.name, place)


def fork_peer_host(fork_server: ForkServer, member: Member, host: str, place: Place = HERE) -> tuple[Child, str]:
    """Fork the member's helper process on this host; return it and its address once it is up.

    Raises ForkServerUnavailable or ChildEnded.
    """
    with socket.create_server((host, 0)) as listener:
        source = f"{member.name}@{host}"
        child = _fork(fork_server, replace(member, entry=member.peer_entry), source, place, listener.fileno())
        assert child.pid  # waits for the process, because the first host connects with a timeout
        return child, f"{host}:{listener.getsockname()[1]}"


def _fork(fork_server: ForkServer, member: Member, source: str, place: Place, stdin: int = 0) -> Child:
    """Fork a process. If its environment has `OUTPUT_ENV`, relay its output there under the name `source`."""
    inherited = place.inheritance.variables if place.inheritance else os.environ
    environment = {
        **{name: inherited.get(name, value) for name, value in member.defaults.items()},
        **member.environment,
    }
    fork = partial(
        fork_server.fork,
        member.entry,
        member.argument,
        name=member.name,
        path=place.path or sys.path,
        folder=place.folder,
        inheritance=place.inheritance,
    )
    if OUTPUT_ENV not in environment:
        return fork(environment=environment, streams=(stdin, 1, 2))
    connection = OutputConnection(environment[OUTPUT_ENV], source)
    relay = OutputRelay(partial(connection.send, TEXT), connection.close)
    try:
        child = fork(environment={**environment, SOURCE_ENV: source}, streams=(stdin, *(relay.descriptor,) * 2))
    except BaseException:
        relay.close()
        raise
    child.on_close = relay.close
    return child
