"""Conversion of queue entries to the runs that the scheduling decision takes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence

from ripieno.orchestrator.controller.heartbeats import HeartbeatState
from ripieno.orchestrator.controller.run_accounting import count_allocated, count_used, estimate_stop_cost
from ripieno.orchestrator.controller.run_queue import Entry, has_allocation, holds_place
from ripieno.orchestrator.controller.scheduling import LONG_GPU_S
from ripieno.orchestrator.controller.scheduling.cluster_model import Run, Shape
from ripieno.orchestrator.controller.scheduling.speedup_model import predict_speeds
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runtime.verb.run_profile import RunProfile

UNKNOWN_LEFT_S = 86_400.0
"""An elastic run that cannot tell how much work is left is assumed to need this much longer at its smallest size."""

SINGLE_STEPS = 16
"""Worker counts that are offered one by one. Beyond that, the step grows by a quarter each time."""


def list_worker_counts(entry: Entry, capacity: int) -> tuple[int, ...]:
    """Return the worker counts to choose from, ascending. The minimum is included even if it does not fit."""
    counts = [entry.least]
    while counts[-1] < entry.most:
        workers = min(entry.most, counts[-1] + max(1, (counts[-1] - entry.least - SINGLE_STEPS) // 4))
        if entry.amount(workers) > capacity:
            break
        counts.append(workers)
    return tuple(counts)


def make_run(
    entry: Entry, profile: RunProfile, shape: Shape, pools: Mapping[str, int], now_s: float, heartbeat: HeartbeatState
) -> Run:
    """Describe an entry that may use these pools, which are given with their sizes."""
    counts = list_worker_counts(entry, max(pools.values()))
    if (wanted := heartbeat.wanted_workers) is not None:  # `PlacementTracker` takes the idle workers' slots
        counts = counts[: 1 + bisect_left(counts, max(wanted, entry.placement.workers))]
    allocated = count_allocated(entry)
    served_s = count_used(entry, now_s)
    speeds, left = _estimate_speeds(entry, profile, heartbeat, counts)
    return Run(
        entry.run,
        user=entry.account,
        arrived_s=min(entry.submitted_s, entry.since_s) if entry.changed_s else entry.since_s,
        shape=shape,
        counts=counts,
        speeds=speeds,
        left=left,
        slots=entry.placement.slots,
        changed_s=(entry.changed_s if allocated else entry.since_s) if entry.changed_s else None,
        served_gpu_s=served_s,
        long_s=entry.long_s
        or (now_s - (served_s - LONG_GPU_S) / allocated if allocated and served_s >= LONG_GPU_S else None),
        priority=entry.priority,
        keeps=holds_place(entry) and not (entry.preemptible and entry.status is Status.RUNNING),
        pools=tuple(pools),
        parent=entry.parent,
        cost=estimate_stop_cost(entry, profile, heartbeat, now_s),
    )


def _estimate_speeds(
    entry: Entry, profile: RunProfile, heartbeat: HeartbeatState, counts: Sequence[int]
) -> tuple[Sequence[float], float]:
    """Return the speed at each worker count, or none while it is unknown, and the work that is left."""
    if profile.scaling is not None:
        has_started = (
            entry.changed_s or has_allocation(entry) or (entry.attachment and entry.attachment.is_self_sufficient)
        )
        if entry.least >= entry.most or not has_started:
            return (), 0.0
        return [(workers / entry.least) ** profile.scaling for workers in counts], UNKNOWN_LEFT_S
    rates = {**entry.ledger.rates, **heartbeat.rates}
    left = heartbeat.latest.total - heartbeat.latest.done if heartbeat.latest and heartbeat.rates else entry.ledger.left
    return predict_speeds(rates, counts) if len(counts) > 1 else tuple(rates.values())[-1:], left
