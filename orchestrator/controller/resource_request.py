"""The resources that a run requests from the controller."""

from __future__ import annotations

from functools import lru_cache
from math import ceil
from typing import NamedTuple

from ripieno.orchestrator.controller.node_pools import get_cpu_pool, make_pool_name
from ripieno.orchestrator.spec import Spec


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
    from ripieno.orchestrator.runs.verb_registry import (
        build_profile,  # slow, and programs that only read a queue need none
    )

    stages = build_profile(spec).stages
    first = stages[0]
    on_gpus = any(stage.worker.gpu and stage.least for stage in stages)
    kind = make_pool_name("GPU" if on_gpus else "CPU", first.worker.labels)
    one_node = first.placement == "strict_pack"
    if len(stages) > 1 or not first.least or one_node:
        needs = [stage.bundles for stage in stages]
        cpus = max(sum(need.cpu for need in stage) for stage in needs)
        gpus = max(sum(need.gpu for need in stage) for stage in needs)
        memory_gb = max(sum(need.memory_gb for need in stage) for stage in needs)
        size, extra_cpus = (gpus, cpus) if on_gpus else (cpus, 0.0)
        if one_node:
            return RunResources(kind, 0.0, size, 1, 1, 0.0, extra_cpus, memory_each=memory_gb)
        hosts = max(sum(need.memory_gb > 0 for need in stage) for stage in needs) or 1  # that share the memory
        return RunResources(kind, size, 0.0, 1, 1, extra_cpus, 0.0, hosts, memory_gb)
    each = first.per_worker
    workers = first.least, first.most
    if on_gpus:
        return RunResources(kind, 0.0, each.gpu, *workers, first.aggregator_cpu, each.cpu, each.hosts, each.memory_gb)
    return RunResources(kind, first.aggregator_cpu, each.cpu, *workers, hosts=each.hosts, memory_each=each.memory_gb)
