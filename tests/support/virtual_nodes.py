"""Nodes for controller tests, as Ray would list them."""

from collections import UserList

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.cluster_state import NodeState
from ripieno.orchestrator.controller.node_pools import get_resource_kind, parse_pool_labels


def make_node(name, cpu=8, gpu=0, memory_gb=100.0, labels=None):
    """Return a node whose Ray ID is its name."""
    return NodeState(
        "10.0.0.1", ResourceRequest(cpu, gpu, {"host": name, **(labels or {})}, memory_gb), name=name, id=name
    )


class PoolNodes(UserList):
    """One node for each pool of a capacity that a test may change. `taken` is what other jobs hold."""

    def __init__(self, capacity, taken):
        self._capacity = capacity
        self._taken = taken

    @property
    def data(self):
        nodes = []
        for pool, size in self._capacity.items():
            on_gpus = get_resource_kind(pool) == "GPU"
            taken = self._taken.get(pool, 0)
            node = make_node(pool, *((0, size) if on_gpus else (size, 0)), labels=parse_pool_labels(pool))
            if size:
                nodes.append(node._replace(taken=ResourceRequest(0, taken) if on_gpus else ResourceRequest(taken)))
        return nodes
