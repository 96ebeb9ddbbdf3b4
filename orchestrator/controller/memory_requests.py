"""Scheduling of memory requests. Policies divide CPUs or GPUs, among the runs whose memory fits."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import inf

from ripieno.orchestrator.controller.node_pools import get_cpu_pool
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.controller.scheduling_policy_inputs import has_allocation
from ripieno.orchestrator.scheduling import Job

TOLERANCE_GB = 1e-6


class FreeMemory:
    """Unreserved GB by node pool. A GPU pool's nodes are also in a CPU pool. Pools of unknown size are unlimited."""

    def __init__(
        self, total_gb: Mapping[str, float], entries: Iterable[Entry], taken_gb: Mapping[str, float] = {}
    ) -> None:
        self._free_gb = dict(total_gb)
        for entry in entries:
            if reserved_gb := get_reserved_gb(entry):
                self.take(entry.part, reserved_gb)
        for pool, free_gb in self._free_gb.items():  # other jobs take only what is free, and so preempt no run
            self._free_gb[pool] -= min(taken_gb.get(pool, 0.0), max(0.0, free_gb))

    def get(self, part: str) -> float:
        return min(self._free_gb.get(pool, inf) for pool in (part, get_cpu_pool(part)))

    def fits(self, part: str, extra_gb: float) -> bool:
        return extra_gb <= max(0.0, self.get(part)) + TOLERANCE_GB

    def take(self, part: str, extra_gb: float) -> None:
        for pool in {part, get_cpu_pool(part)} & self._free_gb.keys():
            self._free_gb[pool] -= extra_gb


def get_reserved_gb(entry: Entry) -> float:
    return entry.memory_each * entry.workers if entry.memory_each and has_allocation(entry) else 0.0


def limit_workers_by_memory(jobs: Sequence[Job], entries: Mapping[str, Entry], available_gb: float) -> dict[str, int]:
    """Return the most workers of each run that requests memory, or 0 if its minimum does not fit.

    Args:
        jobs: In order of precedence, so that a run of higher priority takes the memory of a preemptible one.
    """
    max_workers, left_gb = dict[str, int](), available_gb + TOLERANCE_GB
    for job in jobs:
        if (entry := entries[job.id]).memory_each:
            max_workers[job.id] = entry.least if job.keeps or entry.least * entry.memory_each <= left_gb else 0
            left_gb -= max_workers[job.id] * entry.memory_each
    for entry in (entries[run] for run, workers in max_workers.items() if workers):
        extra = int(max(0, min(entry.most - entry.least, left_gb / entry.memory_each)))
        max_workers[entry.run] += extra
        left_gb -= extra * entry.memory_each
    return max_workers
