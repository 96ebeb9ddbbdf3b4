"""Conversion of queue entries to the runs that the scheduling decision takes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence

from ripieno.orchestrator.client.run_status import Status
from ripieno.orchestrator.controller.heartbeats import HeartbeatState
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.scheduling import LONG_GPU_S
from ripieno.orchestrator.scheduling.cluster_model import Run, Shape
from ripieno.orchestrator.scheduling.speedup_model import predict_speeds

SCRIPT_LEFT_S = 86_400.0
"""An elastic script is assumed to scale linearly, and to need this much longer at its smallest size."""

SEARCH_SCALING = 0.75
"""An elastic search is assumed to be that long too, with a speed of workers to this power. Its trials may take hours,
so it cannot wait for a measurement. An exponent below 1 makes searches share a pool."""

HOLD_S = 60.0
"""Time after its start during which a run is not preempted, so that it makes progress."""

START_S = 900.0
"""The same for a run that has made no progress yet. Large models take minutes to load."""

SINGLE_STEPS = 16
"""Worker counts that are offered one by one. Beyond that, the step grows by a quarter each time."""

_STARTED = (Status.RUNNING, Status.STOPPING)  # looking up an enum's member is slow


def has_allocation(entry: Entry) -> bool:
    """Return whether a run holds an allocation. A run whose engine died keeps it."""
    return entry.status in _STARTED or (entry.deaths > 0 and entry.status is Status.WAITING)


def list_worker_counts(entry: Entry, capacity: int) -> tuple[int, ...]:
    """Return the worker counts to choose from, ascending. The minimum is included even if it does not fit."""
    counts = [entry.least]
    while counts[-1] < entry.most:
        workers = min(entry.most, counts[-1] + max(1, (counts[-1] - entry.least - SINGLE_STEPS) // 4))
        if entry.amount(workers) > capacity:
            break
        counts.append(workers)
    return tuple(counts)


def count_allocated(entry: Entry) -> float:
    """Return the CPUs or GPUs that a run holds."""
    return entry.amount(entry.workers) if has_allocation(entry) else 0.0


def is_elastic_search(entry: Entry) -> bool:
    """Return whether a run is a search over a function or command with a variable number of workers."""
    search = entry.spec.get("search") if entry.least < entry.most else None
    return isinstance(search, dict) and bool(search.get("objective") or search.get("command"))


def make_run(entry: Entry, shape: Shape, pools: Mapping[str, int], now_s: float, heartbeat: HeartbeatState) -> Run:
    """Describe an entry that may use these pools, which are given with their sizes."""
    counts = list_worker_counts(entry, max(pools.values()))
    if (wanted := heartbeat.wanted_workers) is not None:  # `PlacementTracker` takes the idle workers' slots
        counts = counts[: 1 + bisect_left(counts, max(wanted, entry.placement.workers))]
    allocated = count_allocated(entry)
    served_s = entry.served_s + allocated * (now_s - entry.changed_s)
    # A command reports no progress, and a search none before a trial ends.
    hold_s = HOLD_S if heartbeat.has_progressed or entry.spec.get("command") or is_elastic_search(entry) else START_S
    preemptible = entry.preemptible and entry.status is Status.RUNNING and now_s - entry.since_s >= hold_s
    speeds: Sequence[float] = ()
    left = 0.0
    progress = heartbeat.latest
    # Without speeds, a preempted script would count as new, and at once preempt its successor.
    if (progress is not None or entry.evictions) and entry.spec.get("command") and entry.least < entry.most:
        speeds, left = [workers / entry.least for workers in counts], SCRIPT_LEFT_S
    elif is_elastic_search(entry):
        if allocated or entry.evictions or (entry.attachment and entry.attachment.is_self_sufficient):
            speeds = [(workers / entry.least) ** SEARCH_SCALING for workers in counts]
            left = SCRIPT_LEFT_S
    elif progress is not None:
        speeds, left = _estimate_speeds(heartbeat.rates, counts), progress.total - progress.done
    return Run(
        entry.run,
        user=entry.account,
        arrived_s=entry.eligible_s,
        shape=shape,
        counts=counts,
        speeds=speeds,
        left=left,
        slots=entry.placement.slots,
        changed_s=entry.changed_s or None,
        served_gpu_s=served_s,
        long_s=entry.long_s
        or (now_s - (served_s - LONG_GPU_S) / allocated if allocated and served_s >= LONG_GPU_S else None),
        priority=entry.priority,
        keeps=holds_place(entry) and not preemptible,
        pools=tuple(pools),
        parent=entry.parent,
    )


def holds_place(entry: Entry) -> bool:
    """Return whether a run has an engine, or has kept its slots after its engine died."""
    return bool(entry.placement.slots) or entry.status in _STARTED


def _estimate_speeds(rates: Mapping[int, float], workers: Sequence[int]) -> Sequence[float]:
    """Return the speed at each worker count. A fixed-size run uses its last measured rate."""
    return predict_speeds(rates, workers) if len(workers) > 1 else tuple(rates.values())[-1:]
