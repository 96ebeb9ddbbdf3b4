"""The size with which a submitted Ray job starts, and the resources for which it may grow."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.controller.node_pools import get_node_pool, match_pools
from ripieno.orchestrator.controller.node_table import load_nodes
from ripieno.orchestrator.controller.resource_request import compute_run_resources
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.spec import Spec

CPU_FRACTION = 0.5
"""A job that declares only GPUs gets this part of their share of a node's CPUs. The rest is for runs without GPUs."""


def complete_ray_job(data: Mapping[str, Any], spec: Spec, queue: Queue) -> dict[str, Any]:
    """Return a job's spec with the defaults that depend on what it declares. Raises Refused."""
    assert spec.command is not None
    assert spec.command.ray is not None
    job, node = spec.command.ray, spec.resources.per_worker
    if job.joins is not None:
        raise Refused("command.ray.joins is set by the controller when it adds nodes to a job; remove it")
    undeclared = [resource for resource in ("cpu", "gpu") if resource not in node.model_fields_set]
    grows = undeclared if job.grows is None else job.grows
    cpus = _count_default_cpus(spec, queue) if "cpu" in undeclared and node.gpu else node.cpu
    for resource, wanted, held in (("cpu", job.entrypoint_num_cpus, cpus), ("gpu", job.entrypoint_num_gpus, node.gpu)):
        if wanted > held and resource not in grows:
            raise Refused(
                f"the entry point asks for {wanted:g} {resource.upper()}s, but each node of the job has {held:g}; "
                f"declare more {resource}s, or lower --entrypoint-num-{resource}s"
            )
    resources = data.get("resources", {})
    return {
        **data,
        "command": {**data["command"], "ray": {**data["command"]["ray"], "grows": grows}},
        "resources": {**resources, "per_worker": {**resources.get("per_worker", {}), "cpu": cpus}},
    }


def _count_default_cpus(spec: Spec, queue: Queue) -> int:
    gpus, selector = spec.resources.per_worker.gpu, compute_run_resources(spec).kind
    nodes = (record.seen.total for record in load_nodes(queue).values() if record.absent_s is None)
    suitable = [node for node in nodes if node.gpu >= gpus and match_pools(selector, [get_node_pool("GPU", node)])]
    cpus_per_gpu = min((node.cpu / node.gpu for node in suitable), default=1.0)
    return max(1, int(gpus * max(min(1.0, cpus_per_gpu), CPU_FRACTION * cpus_per_gpu)))
