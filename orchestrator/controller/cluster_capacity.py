"""The CPUs and GPUs available to runs."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping, Sequence
from threading import Event, Thread
from typing import NamedTuple

import psutil
import structlog

from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.launchers import ClusterError, ResourceRequest, list_nodes, request_capacity
from ripieno.cluster.launchers.launcher_interface import GB
from ripieno.cluster.launchers.node_liveness import Node, is_node_reachable
from ripieno.orchestrator.controller.autoscaling import Autoscaling
from ripieno.orchestrator.controller.node_pools import count_pools
from ripieno.orchestrator.errors import NoPlace

POLL_S = 2.0
_log = structlog.get_logger()
_head_silent = Event()  # the last poll failed, although the port may accept connections


class Capacity(NamedTuple):
    """CPUs or GPUs, and memory, by node pool: the current total, and the most seen on one node."""

    total: Mapping[str, int]
    largest_node: Mapping[str, int]
    memory_gb: Mapping[str, float]
    node_memory_gb: Mapping[str, float]


def watch_cluster_capacity(address: str, grows_to: Collection[str]) -> Capacity:
    """Return a Ray cluster's capacity, which a background thread keeps up to date.

    Args:
        grows_to: Node pools that the autoscaler may add later.

    Raises:
        NoPlace: The cluster is unreachable.
    """
    largest_node, memory_gb, node_memory_gb = dict[str, int](), dict[str, float](), dict[str, float]()

    def poll() -> Mapping[str, int]:
        nodes, total_gb = list_nodes(address), dict.fromkeys(memory_gb, 0.0)
        for node in nodes:
            for part, count in count_pools([node]).items():
                largest_node[part] = max(count, largest_node.get(part, 0))
                if count:
                    node_memory_gb[part] = max(node.memory_gb, node_memory_gb.get(part, 0.0))
                    total_gb[part] = total_gb.get(part, 0.0) + node.memory_gb
        memory_gb.update(total_gb)
        return count_pools(nodes)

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
    return Capacity(total, largest_node, memory_gb, node_memory_gb)


def get_local_capacity() -> Capacity:
    """Return this machine's capacity, with a GPU pool only if it has GPUs."""
    gpus = count_local_gpus()
    total = {"CPU": len(os.sched_getaffinity(0))} | ({"GPU": gpus} if gpus else {})
    memory_gb = dict.fromkeys(total, psutil.virtual_memory().total / GB)
    return Capacity(total, total, memory_gb, memory_gb)


def make_autoscaling(address: str, limits: Mapping[str, int]) -> Autoscaling:
    """Return the autoscaling client of a Ray cluster. `limits` is empty if it has no autoscaler."""

    def ask(needs: Sequence[ResourceRequest]) -> bool:
        try:
            request_capacity(address, needs)
        except ClusterError as error:
            _log.warning("cluster_not_asked", reason=str(error))
            return False
        _log.info("cluster_asked", cpus=sum(need.cpu for need in needs), gpus=sum(need.gpu for need in needs))
        return True

    # Without a limit, leave other users' autoscaler requests alone.
    return Autoscaling(limits, ask) if limits else Autoscaling()


def check_ray_reachable(address: str) -> Mapping[str, str]:
    """Check that the cluster is reachable and return the extra environment for engines, which is empty.

    Raises OSError.
    """
    host, _, port = address.rpartition(":")
    if _head_silent.is_set() or (host and not is_node_reachable(Node(host, int(port)))):
        raise OSError(f"the Ray cluster at {address} does not respond")
    return {}
