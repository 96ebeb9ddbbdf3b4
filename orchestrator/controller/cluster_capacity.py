"""The CPUs and GPUs available to runs."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from math import ceil
from socket import gethostname
from threading import Event, Thread
from typing import NamedTuple

import structlog

from ripieno._shared.machine_size import measure_machine
from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.launchers import ClusterError, ResourceRequest, read_cluster
from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.cluster.launchers.launcher_interface import GB
from ripieno.cluster.launchers.node_liveness import Node, is_node_reachable, is_port_closed
from ripieno.orchestrator.controller.autoscaling import UNLIMITED
from ripieno.orchestrator.controller.node_pools import count_pools, get_resource_kind
from ripieno.orchestrator.controller.run_queue import Entry, has_allocation
from ripieno.orchestrator.errors import NoPlace

POLL_S = 2.0
LOCAL_ID = "local"
_log = structlog.get_logger()
_head_silent = Event()  # the last poll failed, although the port may accept connections


class Capacity(NamedTuple):
    """CPUs or GPUs, and memory, by node pool: the current total, and the most seen on one node.

    Attributes:
        grows_to: The limits of autoscaling; empty if the cluster has a fixed size.
        states: The nodes with their reservations, or None if the controller uses its own machine.
        lost: The IDs of the nodes that have left without notice.
    """

    total: Mapping[str, int]
    largest_node: Mapping[str, int]
    memory_gb: Mapping[str, float]
    node_memory_gb: Mapping[str, float]
    grows_to: Mapping[str, int] = {}
    nodes: Sequence[ResourceRequest] = ()
    states: Sequence[NodeState] | None = None
    lost: Set[str] = frozenset()


def watch_cluster_capacity(address: str, grows_to: Mapping[str, int], owner: str = "") -> Capacity:
    """Return a Ray cluster's capacity, which a background thread keeps up to date.

    Args:
        grows_to: The operator's limits of autoscaling. Without any, they depend on whether there is an autoscaler.
        owner: The prefix of the placement groups of this controller's runs.

    Raises:
        NoPlace: The cluster is unreachable.
    """
    largest_node, memory_gb, node_memory_gb = dict[str, int](), dict[str, float](), dict[str, float]()
    limits = dict(grows_to)
    shapes, states = list[ResourceRequest](), list[NodeState]()
    lost = set[str]()

    def poll() -> Mapping[str, int]:
        state = read_cluster(address, owner)
        listed = {node.id for node in state.nodes}
        state = state._replace(nodes=drop_replaced_nodes(state.nodes))
        lost.update(state.lost, listed.difference(node.id for node in state.nodes))  # before they leave `states`
        shapes[:], states[:] = [node.total for node in state.nodes], state.nodes
        if not (state.autoscaler or grows_to):
            limits.clear()
        elif not limits:
            limits.update(UNLIMITED)
            for sizes in (largest_node, memory_gb, node_memory_gb):
                sizes.clear()
        total_gb = dict.fromkeys(memory_gb, 0.0)
        # An autoscaler's later nodes may be larger, and it adds nodes for memory requests itself.
        for node in () if limits else shapes:
            for part, count in count_pools([node]).items():
                largest_node[part] = max(count, largest_node.get(part, 0))
                if count:
                    node_memory_gb[part] = max(node.memory_gb, node_memory_gb.get(part, 0.0))
                    total_gb[part] = total_gb.get(part, 0.0) + node.memory_gb
        memory_gb.update(total_gb)
        return count_pools(node.total for node in state.nodes)

    try:
        total = {**dict.fromkeys(grows_to, 0), **poll()}
    except ClusterError as error:
        raise NoPlace(str(error)) from error

    def watch() -> None:
        while True:
            time.sleep(POLL_S)
            try:
                now = {**dict.fromkeys(total, 0), **poll()}
            except ClusterError:
                _head_silent.set()
                continue
            _head_silent.clear()
            if now != total:
                _log.info("cluster_changed", before=dict(total), now=now)
                total.update(now)

    Thread(target=watch, name="capacity", daemon=True).start()
    return Capacity(total, largest_node, memory_gb, node_memory_gb, limits, shapes, states, lost)


def get_local_capacity() -> Capacity:
    """Return this machine's capacity, with a GPU pool only if it has GPUs."""
    machine = measure_machine()
    gpus = count_local_gpus()
    total = {"CPU": machine.cpus} | ({"GPU": gpus} if gpus else {})
    memory_gb = dict.fromkeys(total, machine.memory_bytes / GB)
    return Capacity(total, total, memory_gb, memory_gb)


def build_local_node(capacity: Mapping[str, int], memory_gb: float, entries: Iterable[Entry]) -> NodeState:
    """Return the only node of a controller that uses its own machine."""
    held = {}
    for entry in filter(has_allocation, entries):
        if entry.placement.is_released:
            continue
        amount = entry.amount(entry.workers)
        memory = entry.memory_each * entry.workers
        if get_resource_kind(entry.kind) == "GPU":
            held[entry.run] = ResourceRequest(entry.cpus + entry.cpus_each * entry.workers, amount, {}, memory)
        else:
            held[entry.run] = ResourceRequest(amount, 0.0, {}, memory)
    total = ResourceRequest(capacity.get("CPU", 0), capacity.get("GPU", 0), {}, memory_gb)
    return NodeState("", total, held=held, name=gethostname(), hostname=gethostname(), id=LOCAL_ID)


def drop_replaced_nodes(nodes: Sequence[NodeState]) -> Sequence[NodeState]:
    """Drop each node that Ray still lists, although Ray has been started again on its host."""
    by_host = defaultdict[tuple[str, str], list[NodeState]](list)
    for node in sorted(nodes, key=lambda node: node.started_ms):
        by_host[node.name, node.hostname].append(node)
    replaced = set()
    for *older, newest in by_host.values():
        for node in older:
            has_same_port = (node.host, node.port) == (newest.host, newest.port)
            if node.port and (has_same_port or is_port_closed(Node(node.host, node.port))):
                replaced.add(node.id)
    return [node for node in nodes if node.id not in replaced]


def count_taken(nodes: Iterable[NodeState]) -> dict[str, int]:
    """Return the CPUs or GPUs of each pool that other jobs hold. GPUs on a node without free CPUs count too."""
    taken = Counter[str]()
    for _, total, used, *_ in nodes:
        gpus = total.gpu if used.cpu >= total.cpu > 0 else ceil(used.gpu)
        taken.update(count_pools([total._replace(cpu=ceil(used.cpu), gpu=gpus)]))
    return dict(taken)


def check_ray_reachable(address: str) -> Mapping[str, str]:
    """Check that the cluster is reachable and return the extra environment for engines, which is empty.

    Raises OSError.
    """
    host, _, port = address.rpartition(":")
    if _head_silent.is_set() or (host and not is_node_reachable(Node(host, int(port)))):
        raise OSError(f"the Ray cluster at {address} does not respond")
    return {}
