"""Launchers that start, monitor and restart worker processes on Ray."""

from ripieno.cluster.launchers.capacity_check import check_fits
from ripieno.cluster.launchers.errors import CannotFit, ClusterBusy, ClusterError, NoCluster, StartFailed, TokenRefused
from ripieno.cluster.launchers.launcher_interface import (
    NODE_ANSWER_S,
    RESTARTS,
    Launcher,
    Member,
    ResourceRequest,
    Watcher,
    is_self_inflicted,
)
from ripieno.cluster.launchers.node_labels import GPU_TYPE, exclude_values, matches_labels
from ripieno.cluster.launchers.node_liveness import get_node_host
from ripieno.cluster.launchers.ray_connection import connect_to_ray
from ripieno.cluster.launchers.ray_jobs_client import RayJobs
from ripieno.cluster.launchers.ray_launcher import READY_S, RayLauncher
from ripieno.cluster.launchers.ray_queries import get_dashboard_address, has_other_hosts, list_nodes, read_cluster
from ripieno.cluster.launchers.shared_local_ray import use_shared_ray

__all__ = [
    "GPU_TYPE",
    "NODE_ANSWER_S",
    "READY_S",
    "RESTARTS",
    "CannotFit",
    "ClusterBusy",
    "ClusterError",
    "Launcher",
    "Member",
    "NoCluster",
    "RayJobs",
    "RayLauncher",
    "ResourceRequest",
    "StartFailed",
    "TokenRefused",
    "Watcher",
    "check_fits",
    "connect_to_ray",
    "exclude_values",
    "get_dashboard_address",
    "get_node_host",
    "has_other_hosts",
    "is_self_inflicted",
    "list_nodes",
    "matches_labels",
    "read_cluster",
    "use_shared_ray",
]
