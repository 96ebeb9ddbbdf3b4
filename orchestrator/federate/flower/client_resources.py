"""The workers of a Flower project whose spec names none: each has the resources of one client."""

from __future__ import annotations

from dataclasses import replace
from math import ceil, floor, inf
from pathlib import Path
from typing import Any

from ripieno._shared.machine_size import measure_machine
from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.orchestrator.federate.flower.spec_validation import count_clients, read_client_resources
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.yaml_loading import Source
from ripieno.trainers.errors import FlowerAppInvalid
from ripieno.trainers.tasks.flower.project_file import read_project

MAX_LOCAL_WORKERS = 8  # each loads the project's data
MAX_CLUSTER_WORKERS = 64
RESOLUTION = 10_000  # Ray's, per CPU or GPU


def add_client_workers(source: Source, *, on_cluster: bool) -> Source:
    """Write the workers and their resources into the spec of a new project. Return any other spec unchanged."""
    if source.data.get("flower") is None:
        return source
    spec, broken = validate_fields(source)
    if broken or spec.flower is None or "format" in source.data:  # a stored or queued spec has its reservation
        return source
    try:
        project = read_project(Path(spec.flower.project))
        clients = spec.flower.clients or count_clients(project)
        cpu, gpu = read_client_resources(project)
    except FlowerAppInvalid:  # the preflight check reports it
        return source
    if "threads" in spec.model_fields_set:
        cpu = spec.threads
    given = spec.resources.per_worker
    flower = spec.flower.model_dump(mode="json", exclude_unset=True)
    resources = spec.resources.model_dump(mode="json", exclude_unset=True)
    each = resources.get("per_worker", {})
    cores = inf if on_cluster else measure_machine().cpus
    gpus = inf if on_cluster else count_local_gpus()
    if "workers" not in flower and ("cpu" in each or given.gpu or spec.resources.placement == "strict_pack"):
        workers, shares = _divide_node(spec, clients, cpu, gpu, cores)
        flower = {"workers": workers, "server_on_worker": True, **flower}
        resources = {"placement": "strict_pack", **resources}
        each |= shares
        cpu = min(cpu, each["cpu"])
    else:
        each = {"cpu": min(cpu, cores), "gpu": min(gpu, gpus), **each}
        cpu = each["cpu"]
        if on_cluster:
            flower.setdefault("workers", {"min": 1, "max": min(clients, MAX_CLUSTER_WORKERS)})
        else:
            workers = _count_fitting(min(clients, MAX_LOCAL_WORKERS), cores / cpu, gpus, each["gpu"])
            flower.setdefault("workers", workers)
    data = {**source.data, "flower": flower, "resources": {**resources, "per_worker": each}}
    data.setdefault("threads", max(1, int(cpu)))
    return replace(source, data=data)


def _divide_node(spec: Spec, clients: int, cpu: float, gpu: float, cores: float) -> tuple[int, dict[str, Any]]:
    """Return the number of clients that fit into `resources.per_worker`, and the share of each."""
    total = spec.resources.per_worker
    has_cores = "cpu" in total.model_fields_set
    if has_cores:
        cores = total.cpu
    elif cores < inf:
        clients = min(clients, MAX_LOCAL_WORKERS)
    elif not (gpu and total.gpu):
        clients = 1
    workers = _count_fitting(clients, cores / cpu, total.gpu, gpu)
    if total.gpu >= workers:
        gpu = total.gpu // workers
    elif total.gpu > 1:  # a worker cannot have parts of two GPUs
        gpu = 1 / ceil(workers / total.gpu)
    else:
        gpu = total.gpu / workers
    shares = {
        "cpu": cores / workers if has_cores else min(cpu, cores),
        "gpu": gpu,
        "memory_gb": total.memory_gb / workers,
    }
    return workers, {name: floor(share * RESOLUTION) / RESOLUTION for name, share in shares.items()}


def _count_fitting(clients: int, by_cores: float, gpus: float, gpu: float) -> int:
    """Return how many clients run at a time, if each needs `gpu` of the `gpus`."""
    by_gpus = inf
    if gpus and gpu:
        by_gpus = gpus * floor(1 / gpu) if gpu < 1 <= gpus else gpus / gpu
    return max(1, floor(min(clients, by_cores, by_gpus)))
