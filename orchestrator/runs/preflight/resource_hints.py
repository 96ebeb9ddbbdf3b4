"""Settings that make a run fit its cluster or use more of its GPUs. Each is checked before it is suggested."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from math import ceil, floor
from typing import TypeAlias

from ripieno.cluster.launchers import CannotFit, ResourceRequest
from ripieno.cluster.launchers.capacity_check import require_places
from ripieno.orchestrator.runs.preflight.exception_conversion import run_guarded
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.runtime.workers.resource_reservations import (
    get_aggregator_resources,
    get_worker_resources,
    list_initial_resources,
    list_max_resources,
)
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides

Settings: TypeAlias = Mapping[str, float]
Nodes: TypeAlias = Sequence[ResourceRequest]

GPU = "resources.per_worker.gpu"


def count_used_gpus(spec: Spec) -> int:
    """Count the GPUs that a run uses with its largest number of workers."""
    if 0 < (gpu := spec.resources.per_worker.gpu) < 1:
        return ceil(spec.section.max_worker_count / int(1 / gpu))
    return int(sum(need.gpu for need in list_max_resources(spec)))


def suggest_more_gpus(spec: Spec, nodes: Nodes) -> str:
    """Return the options with which a run uses more of the nodes' GPUs, or "" if none were found."""
    need = get_worker_resources(spec)
    choices = product(
        _list_worker_counts(spec, need._replace(gpu=need.gpu or 1.0), nodes), _list_gpu_amounts(spec, nodes)
    )
    return _find_accepted(spec, nodes, choices, count_used_gpus(spec) + 1)


def suggest_fit(spec: Spec, nodes: Nodes) -> str:
    """Return the options with which a run fits on the nodes, or "" if none were found."""
    per_worker = spec.resources.per_worker
    workers = _list_worker_counts(spec, get_worker_resources(spec), nodes)
    fewer = [
        choice for choice in workers if all(count < spec.section.initial_worker_count for count in choice.values())
    ]
    gpus = [choice for choice in _list_gpu_amounts(spec, nodes) if choice.get(GPU, 0) <= per_worker.gpu]
    aggregator_cpu = get_aggregator_resources(spec).cpu if spec.has_aggregator else 0.0
    cpus = _list_shares(spec, "cpu", [node.cpu - aggregator_cpu for node in nodes])
    memory = _list_shares(spec, "memory_gb", [node.memory_gb for node in nodes])
    return _find_accepted(spec, nodes, product(memory, cpus, fewer, gpus), 0)


def _list_worker_counts(spec: Spec, need: ResourceRequest, nodes: Nodes) -> list[Settings]:
    """Return no change, as many workers as there are places, one fewer for the aggregator's sake, and one."""
    places = sum(map(need.count_places, nodes)) // spec.resources.per_worker.hosts
    return [{}, *({f"{spec.verb}.workers": count} for count in (places, places - 1, 1) if count > 0)]


def _list_gpu_amounts(spec: Spec, nodes: Nodes) -> list[Settings]:
    """Return no change, and then the GPUs that a worker could have, best first."""
    gpus = [int(node.gpu) for node in nodes]
    if not any(gpus):
        return [{}, {GPU: 0}]
    workers = _count_needed_workers(spec)
    if spec.command is None and spec.trainer is None:
        return [{}, {GPU: floor(1000 / ceil(workers / sum(gpus))) / 1000 or 1}, {GPU: 1}]
    # These start one rank per GPU, and NCCL cannot connect ranks that share one.
    hosts = spec.resources.per_worker.hosts
    most = max(1, int(_divide(gpus, workers * hosts))) * hosts
    if spec.command is None:
        return [{}, {GPU: most}, {GPU: hosts}]
    if ranks := spec.command.processes:
        return [{}, {GPU: ranks}, {GPU: most, "command.processes": most}]
    return [{}, {GPU: most if spec.resources.per_worker.gpu else 1}]


def _list_shares(spec: Spec, key: str, sizes: Sequence[float]) -> list[Settings]:
    """Return no change, and the lower amount of a resource that each worker can get."""
    per_worker = spec.resources.per_worker
    share = floor(100 * per_worker.hosts * _divide(sizes, _count_needed_workers(spec) * per_worker.hosts)) / 100
    return [{}, {f"resources.per_worker.{key}": share}] if 0 < share < getattr(per_worker, key) else [{}]


def _divide(sizes: Sequence[float], parts: int) -> float:
    """Return the largest amount that fits `parts` times into nodes of these sizes."""
    shares = sorted((size / count for size in sizes for count in range(1, parts + 1)), reverse=True)
    return shares[parts - 1] if shares else 0.0


def _find_accepted(spec: Spec, nodes: Nodes, choices: Iterable[Sequence[Settings]], least_gpus: int) -> str:
    data = spec.model_dump(mode="json", exclude_unset=True)
    for choice in choices:
        settings = {key: value for part in choice for key, value in part.items()}
        if spec.flower is not None:  # without this key, its resources would be divided among its clients
            settings.setdefault("flower.workers", spec.section.initial_worker_count)
        overrides = [f"{key}={value:g}" for key, value in settings.items()]
        changed, broken = validate_fields(apply_overrides(Source(data), overrides))
        if broken or any(run_guarded((), validate_spec, changed)) or count_used_gpus(changed) < least_gpus:
            continue
        try:
            for stage in _list_stages(changed):
                require_places(list_initial_resources(stage), nodes, "")
        except CannotFit:
            continue
        return " ".join(f"--set {override}" for override in overrides)
    return ""


def _count_needed_workers(spec: Spec) -> int:
    return max(stage.section.initial_worker_count for stage in _list_stages(spec))


def _list_stages(spec: Spec) -> Iterator[Spec]:
    yield spec
    for number in range(len(spec.then)):
        yield extract_stage(spec, number + 1)
