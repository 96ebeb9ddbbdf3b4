"""The trusted process that makes one confined process's calls to Ray, and confines every member that it starts.

It imports nothing of the run's, and takes neither code nor variables from it.
"""

from __future__ import annotations

import hmac
import os
import socket
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from threading import Lock
from typing import Any, NamedTuple, NoReturn

import msgspec
import structlog

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.host_usage import HostUsage
from ripieno.cluster.launchers.call_channel import CallChannel
from ripieno.cluster.launchers.cluster_state import ClusterState
from ripieno.cluster.launchers.confined_members import REQUEST_VARIABLE, ConfinedRun, ServiceRequest
from ripieno.cluster.launchers.errors import ImageNotAllowed
from ripieno.cluster.launchers.granted_ray_launcher import GrantedRayLauncher
from ripieno.cluster.launchers.launcher_interface import Member
from ripieno.cluster.launchers.node_grant import Grant, GrantChannel, Move
from ripieno.cluster.launchers.node_liveness import get_node_host
from ripieno.cluster.launchers.ray_connection import connect_to_ray
from ripieno.cluster.launchers.ray_launcher import RayLauncher
from ripieno.cluster.launchers.ray_queries import read_cluster, reload_ray_settings
from ripieno.cluster.launchers.ray_reservations_and_actors import OWNER_VARIABLE, Placement
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE, PRIVATE_RAY_ENV, RunEnvironment

CALLER_VARIABLES = (OWNER_VARIABLE, ENGINE_VARIABLE, PRIVATE_RAY_ENV)
"""The caller's variables that a launcher follows. They only name its reservations and choose defaults."""

METHODS = (
    *("end", "avoid_node", "retire", "reinstate", "can_replace", "relocate"),
    *("probe", "get_node_id", "is_node_lost", "close"),
)


class LauncherSettings(NamedTuple):
    """The arguments of a launcher; see `RayLauncher`. `code` and `code_problems` together are its `code`."""

    fork_server: ForkServer
    code: Mapping[str, bytes]
    code_problems: Mapping[str, str]
    placement: Placement
    environment: RunEnvironment
    variables: Mapping[str, str]
    grant: Grant | None
    start_limit_s: float


class GrantState(NamedTuple):
    """The fields of a `GrantChannel` and of `PendingStarts` that the engine sets."""

    grant: Grant
    announced: Grant
    heard_s: float
    may_move: bool


class _Served:
    """A launcher, and its watcher, which passes every event on to the caller."""

    def __init__(self, channel: CallChannel, id_: str, address: str, settings: LauncherSettings) -> None:
        self._call: Callable[..., Any] = lambda name, result=None, **values: channel.call(
            f"{id_}.{name}", result, **values
        )
        code: dict[str, bytes | str] = {**settings.code_problems, **settings.code}
        options = address, settings.fork_server, code, self._keep_waiting, settings.placement
        handlers: dict[str, Callable[..., object]] = {"set_members": self.set_members}
        if settings.grant is None:
            self.launcher = RayLauncher(*options)
        else:
            self._grants = GrantChannel(settings.grant)
            self.launcher = granted = GrantedRayLauncher(self._grants, *options, settings.start_limit_s)
            self._starts = starts = granted.pending_starts
            handlers |= {
                "follow_grant": self.follow_grant,
                "select_members": granted.select_members,
                "list_cut_off_nodes": lambda: granted.cut_off_nodes,
                "is_starting": starts.__contains__,
                "remove": starts.remove,
                "find_overdue": starts.find_overdue,
            }
        handlers |= {name: getattr(self.launcher, name) for name in METHODS}
        channel.handlers.update({f"{id_}.{name}": handler for name, handler in handlers.items()})

    def set_members(self, members: Sequence[Member], path: Sequence[str]) -> None:
        self.launcher.path = path
        self.launcher.set_members(members, self)

    def follow_grant(self, state: GrantState) -> tuple[bool, list[Move]]:
        """Take the engine's state. Return whether the members are inside the grant, and the new requests to move."""
        grants = self._grants
        grants.grant, grants.announced, grants.heard_s, self._starts.may_move = state
        return grants.is_followed(), [grants.moves.popleft() for _ in range(len(grants.moves))]

    def _keep_waiting(self, waited_s: float) -> bool:
        return bool(self._call("keep_waiting", bool, waited_s=waited_s))

    def died(self, member: str, reason: str) -> None:
        self._call("died", member=member, reason=reason)

    def prepare_drain(self) -> Callable[[], bool]:
        self._call("prepare_drain")
        return partial(self._call, "may_leave", bool)

    def record_usage(self, samples: Sequence[HostUsage], covered_s: float) -> None:
        self._call("record_usage", samples=samples, covered_s=covered_s)

    def record_start_timeout(self, member: str, node_ids: set[str], waited_s: float) -> None:
        self._call("record_start_timeout", member=member, node_ids=node_ids, waited_s=waited_s)


class _Session:
    """The calls of one confined process. The connection to Ray lasts as long as that process."""

    def __init__(self, channel: CallChannel, request: ServiceRequest) -> None:
        self._channel, self._request, self._address = channel, request, request.address.cluster
        self._connection = ExitStack()
        self._lock = Lock()
        for handler in (self.connect, self.read_cluster, self.get_node_host, self.open):
            channel.handlers[handler.__name__] = handler

    def connect(self, image: str) -> None:
        if image and image not in self._request.confinement.images:
            raise ImageNotAllowed(image)
        with self._lock:
            RunEnvironment(image=image).activate()
            self._connection.enter_context(connect_to_ray(self._address))

    def read_cluster(self) -> ClusterState:
        return read_cluster(self._address)

    def get_node_host(self) -> str:
        with self._lock:
            return get_node_host(self._address)

    def open(self, id_: str, settings: LauncherSettings) -> None:
        if not settings.fork_server.name.isalnum():
            raise ValueError(f"{settings.fork_server.name!r} is not the name of a fork server")
        os.environ.update({name: value for name, value in settings.variables.items() if name in CALLER_VARIABLES})
        self.connect(settings.environment.image)
        served = _Served(self._channel, id_, self._address, settings)
        served.launcher.confined = ConfinedRun(
            self._request.confinement, settings.environment, self._request.clean_server
        )


def serve_connection(connection: socket.socket, request: ServiceRequest) -> NoReturn:
    """Serve one confined process, and exit when it does. Ray then ends its members."""
    try:
        key = request.address.key.encode()
        if hmac.compare_digest(connection.recv(len(key), socket.MSG_WAITALL), key):
            channel = CallChannel(connection)
            structlog.configure([structlog.processors.format_exc_info, partial(_pass_on_event, channel)])
            reload_ray_settings()
            _Session(channel, request)
            channel.serve()
    finally:
        os._exit(0)


def _pass_on_event(channel: CallChannel, _: object, level: str, event: MutableMapping[str, Any]) -> NoReturn:
    with suppress(Exception):
        channel.call("log", None, level=level, event=event)
    raise structlog.DropEvent


if __name__ == "__main__":  # the connection is the standard input
    serve_connection(socket.socket(fileno=0), msgspec.json.decode(os.environ[REQUEST_VARIABLE], type=ServiceRequest))
