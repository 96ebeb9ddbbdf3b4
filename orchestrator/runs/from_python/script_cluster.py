"""The number of workers for which a search from a Python script asks.

Ray is imported lazily, because reading a search's result does not need it.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from ripieno.orchestrator.runs.location.cluster_rules import get_connected_address


def choose_workers(limit: int, per_worker: Mapping[str, float], address: str | None) -> int | dict[str, int]:
    """Return `search.workers` for as many trials at a time as there is capacity for.

    Args:
        limit: The most trials at a time.
        per_worker: The amounts in `resources.per_worker`.
        address: The search's cluster, or None for this machine.
    """
    from ripieno.orchestrator.spec.shared_sections import MAX_WORKERS

    most = min(limit, MAX_WORKERS)
    if address is None:
        most = min(most, _count_local_places(per_worker))
    return allow_fewer_workers(most, address)


def allow_fewer_workers(most: int, address: str | None) -> int | dict[str, int]:
    """Return `search.workers` for up to this many workers, unless Ray is started for the search and holds them all."""
    is_shared = address is not None or get_connected_address() is not None
    return {"min": 1, "max": most} if is_shared and most > 1 else most


def _count_local_places(per_worker: Mapping[str, float]) -> int:
    """Return how many workers fit on this machine, but at least one: preflight explains why that does not fit."""
    from ripieno._shared.machine_size import measure_machine
    from ripieno.cluster.gpu_count_and_ip import count_local_gpus
    from ripieno.cluster.launchers.cluster_state import parse_resources
    from ripieno.cluster.launchers.launcher_interface import GB, ResourceRequest

    if get_connected_address():
        total = parse_resources(sys.modules["ray"].cluster_resources())
    else:
        machine = measure_machine()
        gpus = count_local_gpus() if per_worker.get("gpu") else 0
        total = ResourceRequest(machine.cpus, gpus, {}, machine.memory_bytes / GB)
    needs = ResourceRequest(per_worker.get("cpu", 1.0), per_worker.get("gpu", 0.0), {}, per_worker.get("memory_gb", 0))
    return max(1, needs.count_places(total))
