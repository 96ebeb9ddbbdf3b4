"""The CPUs and GPUs available to runs."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from math import ceil
from threading import Event, Thread
from typing import NamedTuple

import psutil
import structlog

from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.launchers import ClusterError, ResourceRequest, read_cluster
from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.cluster.launchers.launcher_interface import GB
from ripieno.cluster.launchers.node_liveness import Node, is_node_reachable
from ripieno.orchestrator.controller.autoscaling import UNLIMITED
from ripieno.orchestrator.controller.node_pools import count_pools
from ripieno.orchestrator.errors import NoPlace

POLL_S = 2.0
_log = structlog.get_logger()
_head_silent = Event()  # the last poll failed, although the port may accept connections


class Capacity(NamedTuple):
    """CPUs or GPUs, and memory, by node pool: the current total, and the most seen on one node.

    Attributes:
        taken, taken_gb: What other Ray jobs hold.
        grows_to: The limits of autoscaling; empty if the cluster has a fixed size.
        states: The nodes with their reservations, or None if the controller uses its own machine.
    """

    total: Mapping[str, int]
    largest_node: Mapping[str, int]
    memory_gb: Mapping[str, float]
    node_memory_gb: Mapping[str, float]
    taken: Mapping[str, int] = {}
    taken_gb: Mapping[str, float] = {}
    grows_to: Mapping[str, int] = {}
    nodes: Sequence[ResourceRequest] = ()
    states: Sequence[NodeState] | None = None


def watch_cluster_capacity(address: str, grows_to: Mapping[str, int], owner: str = "") -> Capacity:
    """Return a Ray cluster's capacity, which a background thread keeps up to date.

    Args:
        grows_to: The operator's limits of autoscaling. Without any, they depend on whether there is an autoscaler.
        owner: The prefix of the placement groups of this controller's runs.

    Raises:
        NoPlace: The cluster is unreachable.
    """
    largest_node, memory_gb, node_memory_gb = dict[str, int](), dict[str, float](), dict[str, float]()
    taken, taken_gb, limits = dict[str, int](), dict[str, float](), dict(grows_to)
    shapes, states = list[ResourceRequest](), list[NodeState]()

    def poll() -> Mapping[str, int]:
        state = read_cluster(address, owner)
        shapes[:], states[:] = [node.total for node in state.nodes], state.nodes
        if not (state.autoscaler or grows_to):
            limits.clear()
        elif not limits:
            limits.update(UNLIMITED)
            for sizes in (largest_node, memory_gb, node_memory_gb):
                sizes.clear()
        total_gb, used_gb = dict.fromkeys(memory_gb, 0.0), dict.fromkeys(memory_gb, 0.0)
        # An autoscaler's later nodes may be larger, and it adds nodes for memory requests itself.
        for _, node, used, *_ in () if limits else state.nodes:
            for part, count in count_pools([node]).items():
                largest_node[part] = max(count, largest_node.get(part, 0))
                if count:
                    node_memory_gb[part] = max(node.memory_gb, node_memory_gb.get(part, 0.0))
                    total_gb[part] = total_gb.get(part, 0.0) + node.memory_gb
                    used_gb[part] = used_gb.get(part, 0.0) + used.memory_gb
        memory_gb.update(total_gb)
        taken_gb.update(used_gb)
        taken.update(dict.fromkeys(taken, 0) | _count_taken(state.nodes))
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
    return Capacity(total, largest_node, memory_gb, node_memory_gb, taken, taken_gb, limits, shapes, states)


def get_local_capacity() -> Capacity:
    """Return this machine's capacity, with a GPU pool only if it has GPUs."""
    gpus = count_local_gpus()
    total = {"CPU": len(os.sched_getaffinity(0))} | ({"GPU": gpus} if gpus else {})
    memory_gb = dict.fromkeys(total, psutil.virtual_memory().total / GB)
    return Capacity(total, total, memory_gb, memory_gb)


def _count_taken(nodes: Iterable[NodeState]) -> dict[str, int]:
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
