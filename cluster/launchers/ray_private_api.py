"""Queries of a Ray cluster through Ray's private API. pyproject.toml pins Ray's minor version for them.

Ray's public equivalents need the dashboard, have no timeouts, or make the caller a driver, which is terminated when the
head dies. These queries go directly to the head (GCS) and take milliseconds.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from typing import Any

import grpc
import psutil
import ray
from ray._private import ray_constants
from ray._private.authentication.http_token_authentication import get_auth_headers_if_auth_enabled
from ray._private.grpc_utils import init_grpc_channel
from ray._private.services import canonicalize_bootstrap_address
from ray._private.state import jobs
from ray.core.generated import (
    autoscaler_pb2,
    autoscaler_pb2_grpc,
    common_pb2,
    gcs_service_pb2,
    gcs_service_pb2_grpc,
)
from ray.exceptions import AuthenticationError

from ripieno.cluster.launchers.errors import NoCluster, TokenRefused
from ripieno.cluster.launchers.launcher_interface import GB, ResourceRequest
from ripieno.cluster.launchers.node_labels import GPU_TYPE

CONNECT_TIMEOUT_S = 3.0
"""Connection timeout. Ray itself would retry for minutes and then exit the process."""

REQUEST_TIMEOUT_S = 20.0
"""Timeout of a request."""

ACCELERATOR_PREFIX, ACCELERATOR_AMOUNT = "accelerator_type:", 0.001
"""Prefix of Ray's accelerator type resource (1 per node), and the amount that Ray requests of it."""


def reload_ray_settings() -> None:
    """Reload Ray's settings from the environment, which may have changed since a fork server imported Ray."""
    ray._config.initialize("")
    ray_constants.ENABLE_RAY_CLUSTER = ray_constants.env_bool(ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR, True)


@contextmanager
def bind_to_loopback() -> Iterator[None]:
    """Make Ray instances that are started in this context listen on loopback only."""
    clustered, ray_constants.ENABLE_RAY_CLUSTER = ray_constants.ENABLE_RAY_CLUSTER, False
    try:
        yield
    finally:
        ray_constants.ENABLE_RAY_CLUSTER = clustered


def count_drivers() -> int:
    """Count the live drivers of the cluster that this process is connected to."""
    return sum(not job["IsDead"] for job in jobs())


def make_auth_headers() -> dict[str, str]:
    """Return the HTTP headers that carry Ray's token, if token authentication is on."""
    return dict(get_auth_headers_if_auth_enabled({}))


@contextmanager
def open_head_channel(address: str) -> Iterator[grpc.Channel]:
    """Open a gRPC channel to the head. The address "auto" means a cluster running on this machine.

    Raises:
        NoCluster: Nothing listens at the address, or the head does not respond.
        TokenRefused: The token is wrong or missing. Ray itself would report this as a timeout after ten seconds.
    """
    if not ray.is_initialized():
        reload_ray_settings()
    if address == "auto":
        address = _find_local_address()
    _require_listener(address)
    with init_grpc_channel(address) as channel:
        try:
            yield channel
        except AuthenticationError as error:
            raise TokenRefused(address, error.message.strip().partition(". ")[0].rstrip(".")) from error
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.UNAUTHENTICATED:
                raise TokenRefused(address, "the token is wrong or missing") from error
            raise NoCluster(address, f"the head does not respond ({error.details()})") from error


def require_head(address: str) -> None:
    """Check that the head responds and accepts our token. Raises NoCluster or TokenRefused."""
    with open_head_channel(address) as channel:
        nodes = gcs_service_pb2_grpc.NodeInfoGcsServiceStub(channel)
        nodes.GetClusterId(gcs_service_pb2.GetClusterIdRequest(), timeout=REQUEST_TIMEOUT_S)


def list_nodes(address: str) -> list[ResourceRequest]:
    """Return the total resources and labels of each node, except draining nodes.

    Raises NoCluster or TokenRefused.
    """
    nodes = [(dict(node.total_resources), dict(node.labels)) for node in _list_node_states(address)]
    return [
        ResourceRequest(resources.get("CPU", 0.0), resources.get("GPU", 0.0), labels, resources.get("memory", 0.0) / GB)
        for resources, labels in nodes
    ]


def has_other_hosts(address: str) -> bool:
    """Return whether the cluster has, or must add, a node with CPUs on another machine. Raises as `list_nodes`."""
    addresses = {entry.address for interface in psutil.net_if_addrs().values() for entry in interface}
    hosts = {node.node_ip_address for node in _list_node_states(address) if dict(node.total_resources).get("CPU")}
    return not hosts or not hosts <= addresses


def _list_node_states(address: str) -> list[Any]:
    with open_head_channel(address) as channel:
        state = autoscaler_pb2_grpc.AutoscalerStateServiceStub(channel)
        request = autoscaler_pb2.GetClusterResourceStateRequest()
        nodes = state.GetClusterResourceState(request, timeout=REQUEST_TIMEOUT_S).cluster_resource_state.node_states
    return [node for node in nodes if node.status in (autoscaler_pb2.RUNNING, autoscaler_pb2.IDLE)]


def request_capacity(address: str, needs: Sequence[ResourceRequest]) -> None:
    """Ask the autoscaler to keep enough capacity for all of `needs`, replacing the previous request.

    Ray's two autoscalers read requests from different places, so both are written. Autoscaler v1 ignores labels and
    selects GPU types by a resource. Raises NoCluster or TokenRefused.
    """
    bundles = [need.bundle for need in needs]
    typed = [
        {
            **bundle,
            **({f"{ACCELERATOR_PREFIX}{need.labels[GPU_TYPE]}": ACCELERATOR_AMOUNT} if GPU_TYPE in need.labels else {}),
        }
        for need, bundle in zip(needs, bundles, strict=True)
    ]
    older = gcs_service_pb2.InternalKVPutRequest(
        key=ray_constants.AUTOSCALER_RESOURCE_REQUEST_CHANNEL, value=json.dumps(typed).encode(), overwrite=True
    )
    newer = autoscaler_pb2.RequestClusterResourceConstraintRequest()
    for need, bundle in zip(needs, bundles, strict=True):
        request = newer.cluster_resource_constraint.resource_requests.add(count=1).request
        request.resources_bundle.update(bundle)
        if need.labels:
            request.label_selectors.add().label_constraints.extend(
                common_pb2.LabelSelectorConstraint(
                    label_key=name, operator=common_pb2.LABEL_OPERATOR_IN, label_values=[value]
                )
                for name, value in need.labels.items()
            )
    with open_head_channel(address) as channel:
        gcs_service_pb2_grpc.InternalKVGcsServiceStub(channel).InternalKVPut(older, timeout=REQUEST_TIMEOUT_S)
        state = autoscaler_pb2_grpc.AutoscalerStateServiceStub(channel)
        state.RequestClusterResourceConstraint(newer, timeout=REQUEST_TIMEOUT_S)


def list_draining_nodes(address: str) -> Set[str]:
    """Return the ids of draining nodes, or an empty set if the head is unreachable."""
    with suppress(NoCluster, TokenRefused), open_head_channel(address) as channel:
        nodes = gcs_service_pb2_grpc.NodeResourceInfoGcsServiceStub(channel)
        reply = nodes.GetDrainingNodes(gcs_service_pb2.GetDrainingNodesRequest(), timeout=REQUEST_TIMEOUT_S)
        return {node.node_id.hex() for node in reply.draining_nodes}
    return set()


def get_dashboard_address(address: str) -> str:
    """Return host:port of the Ray dashboard, or "" if there is none. Raises NoCluster or TokenRefused."""
    return _read_dashboard_key(address, "webui:url")


def get_jobs_api_address(address: str) -> str:
    """Return host:port of the Ray Jobs API, or "" if there is none. Raises NoCluster or TokenRefused."""
    return _read_dashboard_key(address, ray_constants.DASHBOARD_ADDRESS)


def _read_dashboard_key(address: str, key: str) -> str:
    request = gcs_service_pb2.InternalKVGetRequest(key=key.encode(), namespace=ray_constants.KV_NAMESPACE_DASHBOARD)
    with open_head_channel(address) as channel:
        found = gcs_service_pb2_grpc.InternalKVGcsServiceStub(channel).InternalKVGet(request, timeout=REQUEST_TIMEOUT_S)
    return str(found.value.decode())


def _find_local_address() -> str:
    try:
        return str(canonicalize_bootstrap_address("auto"))
    except ConnectionError as error:
        raise NoCluster("auto", "no cluster is running on this machine") from error


def _require_listener(address: str) -> None:
    """Check that something listens at the address. Ray's own attempt has no usable timeout."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or "/" in host:
        raise NoCluster(address, "expected host:port (ray:// client addresses are not supported)")
    try:
        socket.create_connection((host, int(port)), timeout=CONNECT_TIMEOUT_S).close()
    except (OSError, OverflowError) as error:
        raise NoCluster(address, f"the connection failed ({error})") from error
