"""`backfill`: in the order of `fifo`, but holes that delay nobody are filled, and nobody is ever interrupted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite, log
from typing import Annotated

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from orchestrator.scheduling.records import Gpus, Job, State
from orchestrator.scheduling.room import Room
from orchestrator.scheduling.shares import in_order

CYCLE_S = 60.0
EVEN = 60  # steps of the grid that are a cycle long; each further one is WIDER
WIDER = 1.03
START_S = 30.0  # without progress, after each start


@dataclass(frozen=True, slots=True)
class Backfill:
    """Each of the first `reserved` that wait is promised the earliest time at which it delays no promise made before;
    whoever comes later starts at once if it breaks none.

    A job whose end nobody knows is taken to last for ever. Of an elastic job only the first size is used.
    Ends are rounded up on a grid that gets coarser with time, so that rounding breaks no promise.
    Source: conservative backfilling, Mu'alem and Feitelson 2001, IEEE TPDS 12(6); reserved = 1 is EASY.
    """

    reserved: Annotated[
        int, Meta(ge=1, le=10_000, description="number of jobs at the head of the queue that get a reservation")
    ] = 16

    def place(self, state: State) -> Mapping[str, Gpus]:
        order = in_order(state)
        keep = _fitting(order, state.gpus)
        placed = {job.id: job.held for job in keep}
        room = Room(state, placed.values())
        grid, free = _profile(keep, state.now_s, room.gpus)
        least, reserved = np.minimum.accumulate(free), 0
        for job in order:
            size = job.sizes[0]
            if job.held or (size > least[0] and reserved >= self.reserved):
                continue
            lasts_s = START_S + job.left_s
            start, end = 0, int(np.searchsorted(grid, lasts_s))
            if least[end - 1] < size:
                slot = _earliest(grid, free, size, lasts_s) if reserved < self.reserved else None
                if slot is None:
                    continue
                start, end = slot
                reserved += 1
            elif gpus := room.spread(size):
                placed[job.id] = gpus
            free[start:end] -= size
            least = np.minimum.accumulate(free)
            if not least[0] and reserved >= self.reserved:
                break
        return placed


def _fitting(order: Sequence[Job], gpus: int) -> Sequence[Job]:
    """Who has GPUs and keeps them: everybody, unless there are fewer than there were."""
    keep, left = list[Job](), gpus
    for job in order:
        if job.held and (size := sum(job.held.values())) <= left:
            keep.append(job)
            left -= size
    return keep


def _profile(jobs: Sequence[Job], now_s: float, free: int) -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Seconds from now, rising, and how many GPUs are free from each of them on, if nobody else starts."""
    ends = [(_ends_s(job, now_s), sum(job.held.values())) for job in jobs]
    last_s = max((end_s for end_s, _ in ends if isfinite(end_s)), default=0.0)
    wider = int(log(max(last_s / (EVEN * CYCLE_S), 1.0)) / log(WIDER)) + 2
    grid = np.concatenate([np.arange(EVEN) * CYCLE_S, EVEN * CYCLE_S * WIDER ** np.arange(wider)])
    freed = np.zeros(len(grid) + 1, dtype=np.int64)  # the last: after all that is looked at
    for end_s, size in ends:
        freed[np.searchsorted(grid, end_s)] += size
    return grid, free + np.cumsum(freed[:-1])


def _ends_s(job: Job, now_s: float) -> float:
    started_s = START_S if job.changed_s is None else max(0.0, job.changed_s + START_S - now_s)
    return max(1.0, started_s + job.left_s)


def _earliest(grid: NDArray[np.float64], free: NDArray[np.int64], size: int, lasts_s: float) -> tuple[int, int] | None:
    """From where to where on the grid so many are free for so long; None: never."""
    for start in np.flatnonzero(free >= size).tolist():
        end = int(np.searchsorted(grid, grid[start] + lasts_s))
        if free[start:end].min() >= size:
            return start, end
    return None
