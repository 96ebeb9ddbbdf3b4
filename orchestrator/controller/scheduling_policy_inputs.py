"""Conversion of queue entries to the jobs that scheduling policies take."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec import structs

from ripieno.orchestrator.client.run_status import Status
from ripieno.orchestrator.controller.heartbeats import Heartbeats, HeartbeatState
from ripieno.orchestrator.controller.node_pools import match_pools
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.scheduling import LONG_GPU_S, Job
from ripieno.orchestrator.scheduling.speedup_model import predict_speeds

SCRIPT_LEFT_S = 86_400.0
"""An elastic script is assumed to scale linearly, and to need this much longer at its smallest size."""

HOLD_S = 60.0
"""Time after its start during which a run is not preempted, so that it makes progress."""

START_S = 900.0
"""The same for a run that has made no progress yet. Large models take minutes to load."""

UNPLACED_S = 30.0
"""Time after which a started run without workers counts as blocked by fragmentation."""

DEFRAGMENT_S = 120.0
"""Time for which elastic runs then shrink to their minimum, in an attempt to free a node."""

SINGLE_STEPS = 16
"""Worker counts that are offered one by one. Beyond that, the step grows by a quarter each time."""

_STARTED = (Status.RUNNING, Status.STOPPING)  # looking up an enum's member is slow


@dataclass(slots=True)
class FreeCapacity:
    """Unallocated CPUs or GPUs of a pool, and remaining quota by user. Negative if oversubscribed."""

    gpus: int
    by_user: dict[str, int]

    def fits(self, user: str, count: int) -> bool:
        return count <= min(self.gpus, max(0, self.by_user.get(user, count)))

    def subtract(self, user: str, count: int) -> None:
        self.gpus -= count
        if user in self.by_user:
            self.by_user[user] -= count


def has_allocation(entry: Entry) -> bool:
    """Return whether a run holds an allocation. A run whose engine died keeps it."""
    return entry.status in _STARTED or (entry.deaths > 0 and entry.status is Status.WAITING)


def assign_to_pools(
    entries: Sequence[Entry],
    capacity: Mapping[str, int],
    max_workers: Mapping[str, int],
    taken: Mapping[str, int] = {},
    can_hold: Callable[[Entry, str], bool] = lambda entry, part: True,
) -> Mapping[str, Sequence[Entry]]:
    """Assign each run to the node pool where it runs or waits.

    A run that matches several pools prefers one where it fits now, then one where it fits at the maximum size
    `max_workers`, then the one with the largest free fraction. Runs with fewer options choose first. A run whose engine
    died keeps its pool while that is large enough. `taken` is what other Ray jobs hold, and `can_hold` says whether a
    pool's nodes are large enough.
    """
    fits = {kind: match_pools(kind, capacity) for kind in {entry.kind for entry in entries}}
    pool_by_run = {
        entry.run: entry.part
        for entry in entries
        if has_allocation(entry)
        and (entry.status is not Status.WAITING or count_allocated(entry, capacity.get(entry.part, 0)))
    }
    left = {part: total - taken.get(part, 0) for part, total in capacity.items()}
    for entry in entries:
        if pool_by_run.get(entry.run) in capacity:
            left[entry.part] -= count_allocated(entry, capacity[entry.part])
    for entry in sorted(entries, key=lambda entry: len(fits[entry.kind])):
        if entry.run in pool_by_run or not fits[entry.kind]:
            continue
        size, part = entry.size(entry.least), fits[entry.kind][0]
        if len(fits[entry.kind]) > 1:
            part = max(
                fits[entry.kind],
                key=lambda part: (
                    size <= capacity[part] and can_hold(entry, part),
                    size <= max_workers[part],
                    (left[part] - size) / max(1, capacity[part]),
                ),
            )
        pool_by_run[entry.run] = part
        left[part] -= size
    return {part: [entry for entry in entries if pool_by_run.get(entry.run) == part] for part in capacity}


def list_size_options(entry: Entry, capacity: int) -> Mapping[int, int]:
    """Return the most workers for each allocation size, ascending. The minimum is included even if it does not fit."""
    found, workers = {entry.size(entry.least): entry.least}, entry.least
    while workers < entry.most:
        workers = min(entry.most, workers + max(1, (workers - entry.least - SINGLE_STEPS) // 4))
        if (size := entry.size(workers)) > capacity:
            break
        found[size] = workers
    return found


def count_allocated(entry: Entry, capacity: int) -> int:
    """Return the CPUs or GPUs that a run holds. A run whose engine died holds them only if they still exist."""
    if not has_allocation(entry):
        return 0
    size = entry.size(entry.workers)
    return size if entry.status is not Status.WAITING or size <= capacity else 0


def make_job(entry: Entry, capacity: int, now_s: float, heartbeat: HeartbeatState) -> Job:
    offered, allocated = list_size_options(entry, capacity), count_allocated(entry, capacity)
    served_s = entry.served_s + allocated * (now_s - entry.changed_s)
    # A command reports no progress.
    hold_s = HOLD_S if heartbeat.has_progressed or entry.spec.get("command") else START_S
    preemptible = entry.preemptible and entry.status is Status.RUNNING and now_s - entry.since_s >= hold_s
    speeds: Sequence[float] = ()
    left = 0.0
    if (progress := heartbeat.latest) is not None and entry.spec.get("command") and entry.least < entry.most:
        speeds, left = [workers / entry.least for workers in offered.values()], SCRIPT_LEFT_S
    elif progress is not None:
        speeds, left = _estimate_speeds(heartbeat.rates, tuple(offered.values())), progress.total - progress.done
    return Job(
        entry.run,
        user=entry.account,
        arrived_s=entry.submitted_s,
        sizes=tuple(offered),
        speeds=speeds,
        left=left,
        held={0: allocated} if allocated else {},
        changed_s=entry.changed_s or None,
        served_gpu_s=served_s,
        long_s=entry.long_s
        or (now_s - (served_s - LONG_GPU_S) / allocated if allocated and served_s >= LONG_GPU_S else None),
        priority=entry.priority,
        keeps=bool(allocated) and not preemptible,
    )


def limit_job(job: Job, max_workers: int) -> Job:
    """Remove a job's sizes above `max_workers`, except its smallest."""
    count = max(1, sum(size <= max_workers for size in job.sizes))
    return structs.replace(job, sizes=job.sizes[:count], speeds=job.speeds[:count])


def is_unplaced(entry: Entry, heartbeats: Heartbeats, now_s: float) -> bool:
    """Return whether a started run's workers have been unplaced for UNPLACED_S, due to fragmentation."""
    return now_s - entry.since_s >= UNPLACED_S and heartbeats.get_state(entry.run).is_pending


class JobFactory:
    """Builds the jobs of one node pool. The job of a run without an allocation is reused until its entry changes."""

    def __init__(self, heartbeats: Heartbeats) -> None:
        self._heartbeats, self._capacity = heartbeats, 0
        self._waiting: dict[str, tuple[Entry, Job]] = {}

    def make_jobs(self, entries: Sequence[Entry], capacity: int, now_s: float) -> Sequence[Job]:
        """Return the jobs of all but the stopping runs.

        If a worker with several CPUs or GPUs fits on no node, elastic runs are limited to their minimum to free one.
        """
        previous = self._waiting if capacity == self._capacity else {}
        self._waiting, self._capacity, jobs, fragmented = {}, capacity, list[Job](), False
        for entry in entries:
            if not has_allocation(entry):
                if (cached := previous.get(entry.run)) is None or cached[0] != entry:
                    cached = entry, make_job(entry, capacity, now_s, HeartbeatState())
                self._waiting[entry.run] = cached
                jobs.append(cached[1])
            elif entry.status is not Status.STOPPING:
                jobs.append(make_job(entry, capacity, now_s, self._heartbeats.get_state(entry.run)))
                if entry.each > 1 and now_s - entry.since_s < UNPLACED_S + DEFRAGMENT_S:
                    fragmented |= is_unplaced(entry, self._heartbeats, now_s)
        return [limit_job(job, 0) for job in jobs] if fragmented else jobs


def _estimate_speeds(rates: Mapping[int, float], workers: Sequence[int]) -> Sequence[float]:
    """Return the speed at each worker count. A fixed-size run uses its last measured rate."""
    return predict_speeds(rates, workers) if len(workers) > 1 else tuple(rates.values())[-1:]
