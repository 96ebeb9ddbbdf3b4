"""The resources that a run requests from the controller."""

from __future__ import annotations

from functools import lru_cache
from math import ceil
from typing import NamedTuple

from ripieno.orchestrator.controller.node_pools import get_cpu_pool, make_pool_name
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.workers.resource_reservations import (
    AGGREGATOR_NEEDS,
    get_worker_resources,
    list_initial_resources,
)


@lru_cache(maxsize=1024)
def count_whole(amount: float) -> int:
    """Round CPUs or GPUs up to an integer."""
    return ceil(round(amount, 4))  # rounding keeps 0.1 + 0.2 from exceeding 0.3


class RunResources(NamedTuple):
    """A run's resource request, in GPUs if it uses any and otherwise in CPUs. See `Entry` for the fields."""

    kind: str
    base: float
    each: float
    least: int
    most: int
    cpus: float = 0.0
    cpus_each: float = 0.0
    hosts: int = 1
    memory_each: float = 0.0

    def size(self, workers: int) -> int:
        """Return the CPUs or GPUs needed for this many workers."""
        return count_whole(self.base + self.each * workers)

    @property
    def cpu_request(self) -> RunResources:
        """The request for CPUs on the nodes of a GPU run; empty for a CPU run."""
        return RunResources(get_cpu_pool(self.kind), self.cpus, self.cpus_each, self.least, self.most, hosts=self.hosts)


def compute_run_resources(spec: Spec) -> RunResources:
    """Compute a spec's resource request.

    A chain requests what its largest stage starts with, and is not elastic. A strict_pack run counts as a single
    worker.
    """
    stages = [spec, *(extract_stage(spec, number) for number in range(1, len(spec.then) + 1))]
    on_gpus = any(get_worker_resources(stage).gpu and not stage.served for stage in stages)
    kind = make_pool_name("GPU" if on_gpus else "CPU", get_worker_resources(spec).labels)
    one_node = spec.resources.placement == "strict_pack"
    if spec.then or spec.served or one_node:
        needs = [list_initial_resources(stage) for stage in stages]
        cpus = max(sum(need.cpu for need in stage) for stage in needs)
        gpus = max(sum(need.gpu for need in stage) for stage in needs)
        memory_gb = max(sum(need.memory_gb for need in stage) for stage in needs)
        size, extra_cpus = (gpus, cpus) if on_gpus else (cpus, 0.0)
        if one_node:
            return RunResources(kind, 0.0, size, 1, 1, 0.0, extra_cpus, memory_each=memory_gb)
        hosts = max(sum(need.memory_gb > 0 for need in stage) for stage in needs) or 1  # that share the memory
        return RunResources(kind, size, 0.0, 1, 1, extra_cpus, 0.0, hosts, memory_gb)
    workers, each = (spec.section.initial_worker_count, spec.section.max_worker_count), spec.resources.per_worker
    aggregator_cpus = AGGREGATOR_NEEDS.cpu if spec.has_aggregator else 0.0
    if on_gpus:
        return RunResources(kind, 0.0, each.gpu, *workers, aggregator_cpus, each.cpu, each.hosts, each.memory_gb)
    return RunResources(kind, aggregator_cpus, each.cpu, *workers, hosts=each.hosts, memory_each=each.memory_gb)
