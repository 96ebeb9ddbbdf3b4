"""The rules for a run's cluster and controller. Ray is imported only if the script uses it."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator

from ripieno.cluster.runtime_environment import CLUSTER_VARIABLE, NODE_ID_VARIABLE
from ripieno.orchestrator.runs.location.choices import Choice, Notice
from ripieno.orchestrator.runs.location.entry_points import Call

RAY_VARIABLE = "RAY_ADDRESS"
ACCESS_VARIABLE = "RIPIENO_ACCESS"
LOCAL = "local"
DEBUG = "a debug run executes in this process"
UNREACHABLE = "the controller accepts no connections from other hosts. An operator can change that with --listen"


def choose_cluster(call: Call) -> Choice:
    """Return the Ray address, or None for a Ray that only this process uses. The first rule that applies decides."""
    if call.debug:
        return Choice(None, DEBUG)
    if call.entry.kind == "submission":
        return Choice(None, "the controller chooses it")
    if call.ray_address:
        return Choice(_parse_address(call.ray_address), "from the argument ray_address")
    if call.entry.kind == "script" and (connected := get_connected_address()):
        from ripieno.cluster.launchers.ray_queries import has_started_instance

        return Choice(None if has_started_instance() else connected, "from the script's ray.init")
    if call.script and not call.script.is_reachable:
        return Choice(None, UNREACHABLE)
    if call.script:
        return Choice(_parse_address(os.environ.get(CLUSTER_VARIABLE)), "the controller's cluster")
    if not (exported := os.environ.get(RAY_VARIABLE)):
        return Choice(None, f"{RAY_VARIABLE} is not set", is_default=True)
    if call.entry.follows_ray_address or _find_access_file(call):
        return Choice(_parse_address(exported), f"from {RAY_VARIABLE}")
    return Choice(None, f"{call.entry.name} uses this machine by default", is_default=True)


def choose_controller(call: Call, address: str | None) -> Choice:
    """Return the access file of the controller that queues a script's run on this cluster, or None."""
    if call.debug:
        return Choice(None, DEBUG, is_default=True)
    if not (file := _find_access_file(call)):
        return Choice(None, "only `ripieno submit` and the scripts under a controller queue runs", is_default=True)
    if call.script and not call.script.is_reachable:
        return Choice(None, UNREACHABLE)
    if address is None:
        return Choice(None, "it uses a Ray instance of its own, and therefore only the resources of its script")
    if call.script and _is_other_cluster(address):  # for a Ray job, the controller checks this
        return Choice(None, f"{address} is not the controller's cluster")
    return Choice(file, "the script was submitted to it" if call.script else f"from the Ray job's {ACCESS_VARIABLE}")


def list_cluster_notices(call: Call, cluster: Choice, controller: Choice) -> Iterator[Notice]:
    """Yield a warning for a cluster or controller that the run passes over."""
    if call.debug and _parse_address(call.ray_address):
        yield Notice("ray_address_ignored", f"ray_address={call.ray_address!r} is ignored, because {DEBUG}")
    if cluster.is_default and (exported := _parse_address(os.environ.get(RAY_VARIABLE))):
        fix = f'Pass ray_address=os.environ["{RAY_VARIABLE}"] for that cluster, or ray_address="{LOCAL}"'
        yield Notice("ray_address_ignored", f"{RAY_VARIABLE}={exported} is ignored, because {cluster.reason}. {fix}")
    if controller.value is None and not controller.is_default:
        yield Notice("run_not_queued", f"this run does not go through the controller's queue: {controller.reason}")


def get_ray_job() -> str:
    """Return the submission ID of the Ray job that this process belongs to, or ""."""
    config = json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}"))
    return str(config.get("metadata", {}).get("job_submission_id", ""))


def get_connected_address() -> str | None:
    """Return the address to which the script's own `ray.init` has connected, or None."""
    if "ray" not in sys.modules:
        return None
    from ripieno.cluster.launchers.ray_connection import get_script_address

    return get_script_address()


def _parse_address(address: str | None) -> str | None:
    return None if address in ("", LOCAL) else address


def _find_access_file(call: Call) -> str | None:
    """Return the controller of a submitted script, or the one that a script's Ray job names."""
    if call.script:
        return call.script.file
    return os.environ.get(ACCESS_VARIABLE) if call.entry.kind == "script" and get_ray_job() else None


def _is_other_cluster(address: str) -> bool:
    """Return whether a submitted script is not on a node of this cluster."""
    if address == os.environ.get(CLUSTER_VARIABLE):
        return False
    from ripieno.cluster.launchers import ClusterError, read_cluster

    try:
        return all(node.id != os.environ.get(NODE_ID_VARIABLE) for node in read_cluster(address).nodes)
    except ClusterError:  # preflight reports it
        return True
