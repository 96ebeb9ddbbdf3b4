"""Demand for nodes on behalf of runs that have not started, stated as pending placement groups.

Ray keeps only one `request_resources` per cluster, so that would replace other jobs' requests. Placement groups need a
driver, which Ray terminates when the head dies, so a child process holds them. It reads the gangs from its standard
input and writes their `Outlook`s, each as a line of JSON.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import floor
from queue import Empty, SimpleQueue
from threading import Thread
from typing import IO, TypeAlias

import msgspec
import structlog

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.launchers.cluster_state import ClusterState
from ripieno.cluster.launchers.launcher_interface import ResourceRequest
from ripieno.cluster.launchers.node_labels import GPU_TYPE, NODE_ID, matches_labels
from ripieno.cluster.launchers.ray_connection import connect_to_ray
from ripieno.cluster.launchers.ray_queries import read_cluster
from ripieno.cluster.launchers.ray_reservations_and_actors import OWNER_VARIABLE, Outlook, Reservation

POLL_S = 1.0
RETRY_S = 10.0
"""Time after which a granted gang, or a child process that has died, is replaced."""

Gangs: TypeAlias = Mapping[str, Sequence[ResourceRequest]]
"""By run, the bundles that it needs at the same time."""

_log = structlog.get_logger(__name__)


class Demand:
    """This process's demand on a cluster. It ends with the process.

    Args:
        owner: See `OWNER_VARIABLE`.
    """

    def __init__(self, address: str, owner: str) -> None:
        self._address, self._owner = address, owner
        self._process: subprocess.Popen[bytes] | None = None
        self._started_s = -RETRY_S
        self._sent: Gangs = {}
        self._outlooks: Mapping[str, Outlook] = {}

    def update(self, gangs: Gangs) -> Mapping[str, Outlook]:
        """Replace the demand, and return what is known about the gangs that are pending. Call it regularly."""
        if self._process is not None and (code := self._process.poll()) is not None:
            Warn.WAITING.emit("cluster_not_asked", reason=f"the process that asks for nodes exited with code {code}")
            self._process = None
        if self._process is None:
            if not gangs or time.monotonic() < self._started_s + RETRY_S:
                return {}
            self._process = subprocess.Popen(
                make_python_command(__name__, self._address),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, **make_pythonpath_env(), OWNER_VARIABLE: self._owner},
                start_new_session=True,
            )
            self._started_s, self._sent = time.monotonic(), {}
            Thread(target=self._read_outlooks, args=(self._process.stdout,), name="demand", daemon=True).start()
        if gangs != self._sent and self._process.stdin:
            self._sent, self._outlooks = gangs, {}
            with suppress(BrokenPipeError):
                _write_line(self._process.stdin, gangs)
            needs = [need for gang in gangs.values() for need in gang]
            _log.info("cluster_asked", cpus=sum(need.cpu for need in needs), gpus=sum(need.gpu for need in needs))
        return self._outlooks

    def _read_outlooks(self, lines: IO[bytes]) -> None:
        for line in lines:
            self._outlooks = msgspec.json.decode(line, type=dict[str, Outlook])


def _write_line(stream: IO[bytes], value: object) -> None:
    stream.write(msgspec.json.encode(value) + b"\n")
    stream.flush()


def _hold_demand(address: str, updates: SimpleQueue[Gangs], output: IO[bytes]) -> None:
    """Keep a pending group for each gang. A granted group is removed at once, so that it blocks no run."""
    gangs: Gangs = {}
    pending, granted_s = dict[str, Reservation](), dict[str, float]()
    fillers = dict[tuple[str, str], Reservation]()
    while True:
        before = gangs
        with suppress(Empty):
            gangs = updates.get(timeout=POLL_S)
        for run, reservation in list(pending.items()):
            if gangs.get(run) != before.get(run) or not reservation.is_pending():
                pending.pop(run).close()
                granted_s[run] = time.monotonic()
        granted_s = {run: at_s for run, at_s in granted_s.items() if run in gangs and time.monotonic() < at_s + RETRY_S}
        if not gangs:
            _update_fillers(fillers, {})
        elif updates.empty():
            state = read_cluster(address)
            _update_fillers(fillers, _list_fillers(gangs, state))
            for run in (run for run in gangs if run not in pending and run not in granted_s):
                pending[run] = Reservation(gangs[run], autoscaler=state.autoscaler)
            _write_line(output, {run: reservation.assess(state) for run, reservation in pending.items()})


def _list_fillers(gangs: Gangs, state: ClusterState) -> dict[str, ResourceRequest]:
    """Return, by node, a bundle that takes the free resources of each node that the gangs exclude.

    Autoscaler v1 ignores labels, so it would expect such a node to serve the gangs, and start no other. Ray's scheduler
    does read the labels, by which no node grants a filler.
    """
    excluding = {need.labels.get(NODE_ID) for gang in gangs.values() for need in gang}
    fillers = {}
    for node in state.nodes if state.autoscaler == "v1" else ():
        if all(each and not matches_labels({NODE_ID: node.id}, {NODE_ID: each}) for each in excluding):
            labels = {name: value for name, value in node.total.labels.items() if name == GPU_TYPE}
            cpu, gpu = node.total.cpu - node.taken.cpu, floor(node.total.gpu - node.taken.gpu)
            if cpu > 0 or gpu > 0:
                fillers[node.id] = ResourceRequest(cpu, gpu, {**labels, NODE_ID: "none"})
    return fillers


def _update_fillers(held: dict[tuple[str, str], Reservation], wanted: Mapping[str, ResourceRequest]) -> None:
    bundles = {(node, str(bundle)): bundle for node, bundle in wanted.items()}
    for key in held.keys() - bundles.keys():
        held.pop(key).close()
    for key in bundles.keys() - held.keys():
        held[key] = Reservation([bundles[key]], autoscaler="v1")


def main() -> None:
    """Run the child process until its standard input ends."""
    updates, output = SimpleQueue[Gangs](), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)

    def read_updates() -> None:
        for line in sys.stdin:
            updates.put(msgspec.json.decode(line, type=dict[str, list[ResourceRequest]]))
        os._exit(0)

    Thread(target=read_updates, daemon=True).start()
    try:
        with connect_to_ray(sys.argv[1]):
            _hold_demand(sys.argv[1], updates, output)
    except Exception as error:  # Ray raises many types when its head is lost
        print(f"could not ask the cluster for nodes, and will retry: {error}", file=sys.stderr, flush=True)
        os._exit(1)


if __name__ == "__main__":
    main()
