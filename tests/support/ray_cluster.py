"""In-process Ray clusters with the minimum of Ray processes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

import ray
from ray.cluster_utils import Cluster
from ray.core.generated import autoscaler_pb2

from ripieno.cluster.launchers.minimal_ray_node import bare_nodes

NODE: Mapping[str, Any] = {"num_gpus": 0, "object_store_memory": 100 << 20}
HEAD: Mapping[str, Any] = {"include_dashboard": False, "include_log_monitor": False, "no_monitor": True}
ATTEMPTS = 3
"""Attempts to start a cluster. On a busy machine, Ray times out after 30 s."""

_kept_nodes: list[Any] = []
"""A child of `multiprocessing` clears the exit handlers. That would free an ended node, and crash in its GCS client."""


class SmallCluster(Cluster):
    """A cluster whose head is a plain Ray node, and whose other nodes have no dashboard agent.

    A plain raylet aborts if its dashboard agent takes 15 s to start, which happens on a busy machine.
    """

    def add_node(self, *arguments: Any, **options: Any) -> Any:
        with nullcontext() if self.head_node is None else bare_nodes(runs_user_tasks=True):
            node = super().add_node(*arguments, **options)
        _kept_nodes.append(node)
        return node


def without_api_server() -> Any:
    """Return a context in which to start a head. Even without a dashboard, that server queries cloud metadata."""
    return patch("ray._private.node.Node.start_api_server")


@contextmanager
def start_ray_cluster(cpus: int) -> Iterator[Cluster]:
    """Yield a cluster whose head has this many logical CPUs, and shut it down afterwards."""
    with without_api_server():
        cluster = _start_head({**NODE, **HEAD, "num_cpus": cpus})
    try:
        yield cluster
    finally:
        cluster.shutdown()


def drain(cluster: Cluster, node: Any) -> None:
    """Drain a node, as a cloud does before it reclaims one."""
    head = ray._raylet.GcsClient(address=cluster.address)
    head.drain_node(node.node_id, autoscaler_pb2.DRAIN_NODE_REASON_PREEMPTION, "spot", 0)


def _start_head(head: Mapping[str, Any]) -> Cluster:
    for _ in range(ATTEMPTS - 1):
        try:
            return SmallCluster(initialize_head=True, head_node_args=dict(head))
        except Exception as error:  # Ray raises a bare Exception
            print(f"Ray did not come up, and is started again: {error}")
    return SmallCluster(initialize_head=True, head_node_args=dict(head))
