"""The cluster on which a run from a Python script executes, and the number of workers that a search asks it for.

Ray is imported lazily, because reading a search's result does not need it.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Mapping

from ripieno.cluster.runtime_environment import CLUSTER_VARIABLE, NODE_ID_VARIABLE, SCRIPT_VARIABLE

LOCAL = "local"


def get_ray_job() -> str:
    """Return the submission ID of the Ray job that this process belongs to, or ""."""
    config = json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}"))
    return str(config.get("metadata", {}).get("job_submission_id", ""))


def is_under_controller() -> bool:
    """Return whether this process belongs to a submitted command, or to a Ray job that names a controller."""
    return SCRIPT_VARIABLE in os.environ or bool(os.environ.get("RIPIENO_ACCESS") and get_ray_job())


def should_attach(address: str | None) -> bool:
    """Return whether a run on this cluster goes through a controller's queue. Warn if it bypasses one."""
    if not is_under_controller():
        return False
    if not _can_reach_controller():
        why = "the controller accepts no connections from other hosts. An operator can change that with --listen"
    elif address is None:
        why = "it uses a Ray instance of its own, and therefore only the resources of its script"
    elif _is_other_cluster(address):
        why = f"{address} is not the controller's cluster"
    else:
        return True
    import structlog

    structlog.get_logger().warning("run_not_queued", because=why)
    return False


def find_ray_address(given: str | None) -> str | None:
    """Return the cluster on which a search from Python runs, or None for a Ray that only this process uses."""
    return find_run_address(given, os.environ.get("RAY_ADDRESS"))


def find_run_address(given: str | None, default: str | None = None) -> str | None:
    """Return the given address, or else that of the script's connection, of its controller, or the default."""
    if not given and (connected := _get_connected_address()):
        from ripieno.cluster.launchers.ray_queries import has_started_instance

        return None if has_started_instance() else connected
    if SCRIPT_VARIABLE in os.environ:
        default = os.environ.get(CLUSTER_VARIABLE) if _can_reach_controller() else None
    elif is_under_controller():
        default = os.environ.get("RAY_ADDRESS")
    address = given or default or LOCAL
    return None if address == LOCAL else address


def choose_workers(limit: int, per_worker: Mapping[str, float], address: str | None) -> int | dict[str, int]:
    """Return `search.workers` for as many trials at a time as there is capacity for.

    Args:
        limit: The most trials at a time.
        per_worker: The amounts in `resources.per_worker`.
        address: The result of `find_ray_address`.
    """
    from ripieno.orchestrator.spec.shared_sections import MAX_WORKERS

    most = min(limit, MAX_WORKERS)
    if address is None:
        most = min(most, _count_local_places(per_worker))
    return allow_fewer_workers(most, address)


def allow_fewer_workers(most: int, address: str | None) -> int | dict[str, int]:
    """Return `search.workers` for up to this many workers, unless Ray is started for the search and holds them all."""
    is_shared = address is not None or _get_connected_address() is not None
    return {"min": 1, "max": most} if is_shared and most > 1 else most


def _can_reach_controller() -> bool:
    from ripieno.orchestrator.client.script_access import read_script_access

    script = read_script_access()
    return script is None or script.is_reachable


def _is_other_cluster(address: str) -> bool:
    """Return whether a submitted script is not on a node of this cluster. For a Ray job, the controller checks."""
    from ripieno.cluster.launchers import ClusterError, read_cluster

    if SCRIPT_VARIABLE not in os.environ or address == os.environ.get(CLUSTER_VARIABLE):
        return False
    try:
        return all(node.id != os.environ.get(NODE_ID_VARIABLE) for node in read_cluster(address).nodes)
    except ClusterError:  # preflight reports it
        return True


def _get_connected_address() -> str | None:
    if "ray" not in sys.modules:
        return None
    from ripieno.cluster.launchers.ray_connection import get_script_address

    return get_script_address()


def _count_local_places(per_worker: Mapping[str, float]) -> int:
    """Return how many workers fit on this machine, but at least one: preflight explains why that does not fit."""
    import psutil

    from ripieno.cluster.gpu_count_and_ip import count_local_gpus
    from ripieno.cluster.launchers.cluster_state import parse_resources
    from ripieno.cluster.launchers.launcher_interface import GB, ResourceRequest

    if _get_connected_address():
        total = parse_resources(sys.modules["ray"].cluster_resources())
    else:
        gpus = count_local_gpus() if per_worker.get("gpu") else 0
        total = ResourceRequest(len(os.sched_getaffinity(0)), gpus, {}, psutil.virtual_memory().total / GB)
    needs = ResourceRequest(per_worker.get("cpu", 1.0), per_worker.get("gpu", 0.0), {}, per_worker.get("memory_gb", 0))
    return max(1, needs.count_places(total))
