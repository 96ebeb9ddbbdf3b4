"""The Ray actor that runs members as its child processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from threading import Lock
from typing import Any

import ray

from ripieno.cluster.child_entry_points import prepend_sys_path
from ripieno.cluster.forkserver import Child, ForkServer
from ripieno.cluster.launchers.code_shipping import unpack_code
from ripieno.cluster.launchers.engine_connectivity import require_engine_reachable
from ripieno.cluster.launchers.launcher_interface import Member
from ripieno.cluster.launchers.node_liveness import Node, get_current_node
from ripieno.cluster.launchers.process_forking import fork_member, fork_peer_host
from ripieno.cluster.run_environment import RunEnvironment


class Host:
    """The Ray actor. It forks members as child processes, which exit with it."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._lock = Lock()
        self._children: dict[str, Child | None] = {}  # by launch id; None: finished or cancelled
        self._environment = RunEnvironment()

    def activate(self, environment: RunEnvironment) -> None:
        """Give the run's environment to the members and the fork server that this actor starts."""
        self._environment = environment
        replace(environment, packages=environment.find_packages()).activate()

    def node(self) -> Node:
        return get_current_node()

    def check_engine(self, address: str) -> None:
        require_engine_reachable(address)

    def run(
        self,
        id_: str,
        fork_server: ForkServer,
        member: Member,
        path: Sequence[str],
        code: Mapping[str, Any],
        *peer_addresses: str,
        after: None = None,
    ) -> None:
        """Run a member until it exits.

        Args:
            id_: Launch id, for `end`.
            peer_addresses: Addresses returned by `start_peer_host` on the member's other hosts.
            after: The result of `check_engine`. If that call fails, Ray fails this one with the same error.

        Raises:
            CodeUnavailable, ForkServerUnavailable: The process could not start.
            ChildEnded: The process died.
        """
        with unpack_code(self._environment.relocate(path), code) as local_path:
            prepend_sys_path(local_path)  # Ray puts the driver's folder first
            with fork_member(fork_server, member, peer_addresses) as child:
                assert child.pid  # waits until the process exists and can be killed
                with self._lock:
                    if self._children.setdefault(id_, child) is None:
                        return
                try:
                    child.wait()
                finally:
                    with self._lock:  # its pid may soon be reused
                        self._children[id_] = None

    def end(self, id_: str) -> None:
        """Kill a member's process, or cancel it if it has not started."""
        with self._lock:
            child, self._children[id_] = self._children.get(id_), None
            if child is not None:
                child.kill()

    def start_peer_host(
        self, fork_server: ForkServer, member: Member, path: Sequence[str], code: Mapping[str, Any]
    ) -> str:
        """Start a member's helper process here and return its address. Raises like `run`."""
        prepend_sys_path(self._stack.enter_context(unpack_code(self._environment.relocate(path), code)))
        child, address = fork_peer_host(fork_server, member, get_current_node().host)
        self._stack.enter_context(child)
        return address


ACTOR = ray.remote(Host)  # created once, because Ray exports the code for each remote class
