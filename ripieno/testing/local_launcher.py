"""A launcher that runs members as local processes, without Ray. It starts in a fraction of a second."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial
from threading import Event, Lock, Thread

import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.forkserver import Child, ChildEnded, ForkServer, ForkServerUnavailable
from ripieno.cluster.gpu_probe import ProbeResult
from ripieno.cluster.launchers.launcher_interface import Member, RestartPolicy, Watcher, describe_exit
from ripieno.cluster.launchers.process_forking import fork_member, fork_peer_host

LOOPBACK = "127.0.0.1"
CLOSE_S = 2.0
"""Time that members get to exit before they are killed."""

log = structlog.get_logger(__name__)


class LocalProcesses:
    """Launcher that forks each member from a fork server.

    Members exit with this process, even if it is killed. Resource requirements are not enforced, and all hosts of a
    multi-host member are this machine.

    Args:
        fork_server: The fork server. None starts one without preloaded modules, in the first member's environment.
    """

    def __init__(self, fork_server: ForkServer | None = None) -> None:
        self._fork_server = fork_server
        self._lock = Lock()
        self._stop_events: dict[str, Event] = {}  # by member; set when it is no longer wanted
        self._starters: dict[str, Callable[[], None]] = {}  # by wanted member
        self._grace_s = 0.0
        self._children: dict[str, tuple[int, Child]] = {}  # by member: process id and handle
        self._threads: list[Thread] = []

    def set_members(self, members: Sequence[Member], watcher: Watcher) -> None:
        self._grace_s = max((member.grace_s for member in members), default=0.0)
        with self._lock:
            for name in self._stop_events.keys() - {member.name for member in members}:
                self._stop_events.pop(name).set()
                del self._starters[name]
                if name in self._children:
                    _, child = self._children.pop(name)
                    child.kill()
        for member in members:
            if member.name not in self._starters:
                self._starters[member.name] = partial(self._start, member, watcher)
                self._start(member, watcher)

    def _start(self, member: Member, watcher: Watcher) -> None:
        stop = Event()
        with self._lock:
            self._stop_events[member.name] = stop
        self._fork_server = self._fork_server or ForkServer.new(environment=member.environment)
        thread = Thread(target=self._supervise, args=(member, self._fork_server, stop, watcher), daemon=True)
        thread.start()
        self._threads.append(thread)

    def pids(self) -> dict[str, int]:
        """Return the latest process id of each started member."""
        with self._lock:
            return {name: pid for name, (pid, _) in self._children.items()}

    def end(self, member: str) -> None:
        with self._lock:
            if member in self._children:
                _, child = self._children[member]
                child.kill()

    def avoid_node(self, member: str) -> None:
        """Do nothing: there is only one node."""

    def retire(self, member: str) -> None:
        with self._lock:
            if member in self._stop_events:
                self._stop_events[member].set()
        self.end(member)

    def reinstate(self, member: str, retirement: int) -> None:
        with self._lock:
            if member not in self._starters or not self._stop_events[member].is_set():
                return
            start = self._starters[member]
        start()

    def can_replace(self, member: str, ahead_of: Collection[str] = ()) -> bool:
        return False

    def relocate(self, member: str) -> bool:
        return False

    def probe(self, member: str, share: Sequence[int] = (), *, memory_only: bool = False) -> ProbeResult:
        return ProbeResult()  # it assigns no GPUs

    def get_node_id(self, member: str) -> str:
        return ""

    def is_node_lost(self, member: str) -> bool:
        return False  # this process would have died with the node

    def close(self) -> None:
        last_s = time.monotonic() + CLOSE_S + self._grace_s
        with self._lock:
            for stop in self._stop_events.values():
                stop.set()
        for thread in self._threads:
            thread.join(max(0.0, last_s - time.monotonic()))
        with self._lock:
            for _, child in self._children.values():
                child.kill()
        for thread in self._threads:
            thread.join(CLOSE_S)

    def _supervise(self, member: Member, fork_server: ForkServer, stop: Event, watcher: Watcher) -> None:
        """Run one member and restart it when it dies."""
        restarts = RestartPolicy(member.restarts)
        while not stop.is_set():
            started_s = time.monotonic()
            try:
                with ExitStack() as stack:
                    peer_addresses = []
                    for _ in range(1, member.hosts):
                        child, address = fork_peer_host(fork_server, member, LOOPBACK)
                        stack.enter_context(child)
                        peer_addresses.append(address)
                    child = stack.enter_context(fork_member(fork_server, member, peer_addresses))
                    self._register_child(member.name, stop, child.pid, child)
                    child.wait()
                return
            except (ChildEnded, ForkServerUnavailable) as end:
                reason = describe_exit(end)
            if stop.is_set():
                return
            watcher.died(member.name, reason)
            pause_s = restarts.record_death(time.monotonic() - started_s)
            if pause_s is None:
                log.error("member_given_up", member=member.name, reason=reason)
                return
            Warn.RECOVERED.emit("member_restarted", member=member.name, reason=reason)
            stop.wait(pause_s)

    def _register_child(self, name: str, stop: Event, pid: int, child: Child) -> None:
        """Register a new child, or kill it if the member was removed while it started."""
        with self._lock:
            if stop.is_set():
                child.kill()
            else:
                self._children[name] = pid, child
