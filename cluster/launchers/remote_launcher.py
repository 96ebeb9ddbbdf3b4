"""The launcher of a confined process. It stands for one in the launcher service, which holds Ray's token."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from dataclasses import replace
from math import inf
from pathlib import Path
from secrets import token_hex
from threading import Lock
from typing import Any

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.host_usage import HostUsage
from ripieno.cluster.launchers.errors import EngineUnreachable
from ripieno.cluster.launchers.granted_ray_launcher import GrantedRayLauncher
from ripieno.cluster.launchers.launcher_interface import Launcher, Member, Watcher
from ripieno.cluster.launchers.launcher_service import CALLER_VARIABLES, GrantState, LauncherSettings
from ripieno.cluster.launchers.node_grant import GrantChannel, Move, PendingStarts
from ripieno.cluster.launchers.ray_launcher import RayLauncher
from ripieno.cluster.launchers.ray_reservations_and_actors import Placement
from ripieno.cluster.launchers.service_connection import ServiceConnection, find_service
from ripieno.cluster.runtime_environment import RunEnvironment
from ripieno.cluster.zip_archives import zip_files


def make_launcher(
    address: str | None,
    fork_server: ForkServer,
    code: Mapping[str, bytes | str],
    waits: Callable[[float], bool],
    placement: Placement = "pack",
    channel: GrantChannel | None = None,
    start_limit_s: float = inf,
) -> Launcher:
    """Return a `RayLauncher`, or with a channel a `GrantedRayLauncher`, or their stand-in. Raises ClusterError."""
    if (service := find_service(address)) is None:
        options = address, fork_server, code, waits, placement
        return RayLauncher(*options) if channel is None else GrantedRayLauncher(channel, *options, start_limit_s)
    environment = RunEnvironment.get_active()
    if code and environment.packages:  # Ray would put them on the import path of its own worker
        code = {**code, environment.packages: _pack_packages(Path(environment.packages))}
    settings = LauncherSettings(
        fork_server,
        {folder: files for folder, files in code.items() if isinstance(files, bytes)},
        {folder: problem for folder, problem in code.items() if isinstance(problem, str)},
        placement,
        environment,
        {name: os.environ[name] for name in CALLER_VARIABLES if name in os.environ},
        channel.grant if channel else None,
        start_limit_s,
    )
    return RemoteLauncher(service, settings, waits) if channel is None else _Granted(service, settings, waits, channel)


def _pack_packages(folder: Path) -> bytes:
    files = (file for file in folder.rglob("*") if file.is_file() and file.suffix != ".pyc")
    return zip_files(folder, [str(file.relative_to(folder)) for file in files], compression=0)


class RemoteLauncher:
    """A `Launcher` whose calls go to the service, and whose watcher is called from there."""

    _watcher: Watcher

    def __init__(self, service: ServiceConnection, settings: LauncherSettings, waits: Callable[[float], bool]) -> None:
        self._service, self._waits = service, waits
        self._id = token_hex(4)
        self._is_saved: Callable[[], bool] = lambda: True
        for name in ("keep_waiting", "died", "prepare_drain", "may_leave", "record_usage", "record_start_timeout"):
            service.handlers[f"{self._id}.{name}"] = getattr(self, f"_{name}")
        service.call("open", None, id_=self._id, settings=settings)
        service.launchers.add(self._id)

    def ask(self, name: str, result: Any = None, /, **arguments: object) -> Any:
        """Call a method of the launcher in the service."""
        return self._service.call(f"{self._id}.{name}", result, **arguments)

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        self._watcher = watcher
        self.ask("set_members", members=members, path=sys.path)

    def end(self, member: str) -> None:
        self.ask("end", member=member)

    def avoid_node(self, member: str) -> None:
        self.ask("avoid_node", member=member)

    def retire(self, member: str) -> None:
        self.ask("retire", member=member)

    def reinstate(self, member: str, retirement: int) -> None:
        self.ask("reinstate", member=member, retirement=retirement)

    def can_replace(self, member: str, ahead_of: Collection[str] = ()) -> bool:
        return bool(self.ask("can_replace", bool, member=member, ahead_of=[*ahead_of]))

    def relocate(self, member: str) -> bool:
        return bool(self.ask("relocate", bool, member=member))

    def probe(self, member: str, share: Sequence[int] = (), *, memory_only: bool = False) -> ProbeResult:
        result: ProbeResult = self.ask("probe", ProbeResult, member=member, share=share, memory_only=memory_only)
        return result

    def get_node_id(self, member: str) -> str:
        return str(self.ask("get_node_id", str, member=member))

    def is_node_lost(self, member: str) -> bool:
        return bool(self.ask("is_node_lost", bool, member=member))

    def close(self) -> None:
        self.ask("close")
        self._service.launchers.discard(self._id)
        for name in [name for name in self._service.handlers if name.startswith(self._id)]:
            del self._service.handlers[name]

    def _keep_waiting(self, waited_s: float) -> bool:
        return self._waits(waited_s)

    def _died(self, member: str, reason: str) -> None:
        self._watcher.died(member, reason)

    def _prepare_drain(self) -> None:
        if prepare := getattr(self._watcher, "prepare_drain", None):
            self._is_saved = prepare()

    def _may_leave(self) -> bool:
        return self._is_saved()

    def _record_usage(self, samples: Sequence[HostUsage], covered_s: float) -> None:
        if record := getattr(self._watcher, "record_usage", None):
            record(samples, covered_s)

    def _record_start_timeout(self, member: str, node_ids: set[str], waited_s: float) -> None:
        if record := getattr(self._watcher, "record_start_timeout", None):
            record(member, node_ids, waited_s)


class _RemoteStarts(PendingStarts):
    def __init__(self, launcher: RemoteLauncher) -> None:
        super().__init__()
        self._ask = launcher.ask

    def __contains__(self, member: str) -> bool:
        return bool(self._ask("is_starting", bool, member=member))

    def remove(self, member: str) -> Sequence[str]:
        return [*self._ask("remove", list[str], member=member)]

    def find_overdue(self, limit_s: float) -> dict[str, set[str]]:
        return {**self._ask("find_overdue", dict[str, set[str]], limit_s=limit_s)}


class _Granted(RemoteLauncher):
    """A `GrantedLauncher`. The service has a copy of the channel, which each heartbeat brings up to date."""

    def __init__(
        self,
        service: ServiceConnection,
        settings: LauncherSettings,
        waits: Callable[[float], bool],
        channel: GrantChannel,
    ) -> None:
        super().__init__(service, settings, waits)
        self._channel = channel
        self._following = Lock()
        self.pending_starts = _RemoteStarts(self)
        self.cut_off_nodes: list[str] = []
        channel.attach(self._follow_grant)

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        self._follow_grant()
        try:
            super().set_members(members, watcher)
        except EngineUnreachable:
            self.cut_off_nodes = self.ask("list_cut_off_nodes", list[str])
            raise

    def select_members(self, members: Sequence[Member], count: int, busy: Set[str] = frozenset()) -> Sequence[Member]:
        self._follow_grant()
        by_name = {member.name: member for member in members}
        brief = [replace(member, argument="", environment={}) for member in members]
        chosen = self.ask("select_members", list[Member], members=brief, count=count, busy={*busy})
        return [by_name[member.name] for member in chosen]

    def _follow_grant(self) -> bool:
        channel = self._channel
        with self._following:
            state = GrantState(channel.grant, channel.announced, channel.heard_s, self.pending_starts.may_move)
            is_followed, moves = self.ask("follow_grant", tuple[bool, list[Move]], state=state)
        channel.moves.extend(moves)
        return bool(is_followed)
