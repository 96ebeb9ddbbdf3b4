"""The state of a Ray cluster, as plain data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import Literal, NamedTuple

from ripieno.cluster.launchers.launcher_interface import GB, ResourceRequest

PLANNED_DEATHS = (1, 3, 4)
"""Ray's reasons EXPECTED_TERMINATION, AUTOSCALER_DRAIN_PREEMPTED and AUTOSCALER_DRAIN_IDLE."""


class NodeState(NamedTuple):
    """A node that accepts work.

    Attributes:
        total: Its resources and labels.
        taken: What is reserved on it, except by the placement groups of the owner that the query names.
        held: What that owner's groups reserve on it. The key of a group named OWNER-KEY-RANDOM is KEY.
        name, hostname: Ray's `--node-name` or else the host name, and the host name. Set if the query names an owner.
        port, started_ms: The raylet's port and start time. Likewise.
        id: Ray's ID, which changes when Ray restarts on the node.
    """

    host: str
    total: ResourceRequest
    taken: ResourceRequest = ResourceRequest(0.0)
    held: Mapping[str, ResourceRequest] = {}
    name: str = ""
    hostname: str = ""
    port: int = 0
    started_ms: int = 0
    id: str = ""


class ClusterState(NamedTuple):
    """The nodes and the autoscaler.

    Attributes:
        autoscaler: The kind of autoscaler that can add nodes, or "" if the cluster has a fixed size.
        starting: The types of the nodes that are starting.
        infeasible: IDs of the placement groups for which the autoscaler can add no nodes now.
        launch_error: The cloud's reason for not starting a node, or "".
        lost: IDs of the nodes that have died without a drain or a shutdown. Set if the query names an owner.
    """

    nodes: Sequence[NodeState]
    autoscaler: Literal["", "v1", "v2", "unknown"] = "unknown"
    starting: Sequence[str] = ()
    infeasible: Set[str] = frozenset()
    launch_error: str = ""
    has_draining_nodes: bool = False
    lost: Set[str] = frozenset()


def parse_resources(amounts: Mapping[str, float], labels: Mapping[str, str] = {}) -> ResourceRequest:
    """Convert amounts by Ray's names."""
    return ResourceRequest(amounts.get("CPU", 0.0), amounts.get("GPU", 0.0), labels, amounts.get("memory", 0.0) / GB)
