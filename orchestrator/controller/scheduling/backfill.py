"""`backfill`: `fifo` order, with later jobs filling gaps that delay no reservation. Never preempts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite, log
from typing import Annotated

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from ripieno.orchestrator.controller.scheduling.fair_share import sort_by_precedence
from ripieno.orchestrator.controller.scheduling.free_gpu_allocation import FreeGpus
from ripieno.orchestrator.controller.scheduling.policy_interface import Gpus, Job, State

CYCLE_S = 60.0
UNIFORM_STEPS = 60  # time grid steps of length CYCLE_S; each later step grows by the factor below
STEP_GROWTH = 1.03
START_S = 30.0  # start-up time without progress


@dataclass(frozen=True, slots=True)
class Backfill:
    """Backfilling: later jobs start early if they delay none of the first `reserved` waiting jobs.

    Each of those jobs reserves the earliest slot that delays no earlier reservation. A job of unknown duration is
    assumed to run forever. Elastic jobs run at their smallest size. End times are rounded up on a grid that coarsens
    with time, so rounding never breaks a reservation.
    Source: conservative backfilling, Mu'alem and Feitelson 2001, IEEE TPDS 12(6); reserved = 1 is EASY.
    """

    reserved: Annotated[
        int,
        Meta(
            ge=1,
            le=10_000,
            description="number of jobs at the front of the queue for which GPUs are reserved, so that later jobs "
            "cannot delay them",
        ),
    ] = 16

    shares_gpus = True

    def place(self, state: State) -> Mapping[str, Gpus]:
        order = sort_by_precedence(state)
        keep = _keep_running(order, state.gpus)
        placed = {job.id: job.held for job in keep}
        free_gpus = FreeGpus(state, placed.values())
        grid, free = _forecast_free_gpus(keep, state.now_s, free_gpus.gpus)
        min_free, reserved = np.minimum.accumulate(free), 0
        for job in order:
            size = job.sizes[0]
            if job.held or (size > min_free[0] and reserved >= self.reserved):
                continue
            duration_s = START_S + job.left_s
            start, end = 0, int(np.searchsorted(grid, duration_s))
            if min_free[end - 1] < size:
                slot = _find_earliest_slot(grid, free, size, duration_s) if reserved < self.reserved else None
                if slot is None:
                    continue
                start, end = slot
                reserved += 1
            elif gpus := free_gpus.allocate(size):
                placed[job.id] = gpus
            free[start:end] -= size
            min_free = np.minimum.accumulate(free)
            if not min_free[0] and reserved >= self.reserved:
                break
        return placed


def _keep_running(order: Sequence[Job], gpus: int) -> Sequence[Job]:
    """Return the running jobs that keep their GPUs: all of them, unless the cluster has shrunk."""
    keep, left = list[Job](), gpus
    for job in order:
        if job.held and (size := sum(job.held.values())) <= left:
            keep.append(job)
            left -= size
    return keep


def _forecast_free_gpus(jobs: Sequence[Job], now_s: float, free: int) -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Return a time grid (seconds from now) and the free GPUs from each point on, if no other job starts."""
    ends = [(_estimate_remaining_s(job, now_s), sum(job.held.values())) for job in jobs]
    last_s = max((end_s for end_s, _ in ends if isfinite(end_s)), default=0.0)
    growing_steps = int(log(max(last_s / (UNIFORM_STEPS * CYCLE_S), 1.0)) / log(STEP_GROWTH)) + 2
    grid = np.concatenate(
        [np.arange(UNIFORM_STEPS) * CYCLE_S, UNIFORM_STEPS * CYCLE_S * STEP_GROWTH ** np.arange(growing_steps)]
    )
    freed = np.zeros(len(grid) + 1, dtype=np.int64)  # the last entry is beyond the grid
    sizes = np.array([size for _, size in ends], dtype=np.int64)
    np.add.at(freed, np.searchsorted(grid, [end_s for end_s, _ in ends]), sizes)
    return grid, free + np.cumsum(freed[:-1])


def _estimate_remaining_s(job: Job, now_s: float) -> float:
    started_s = START_S if job.changed_s is None else max(0.0, job.changed_s + START_S - now_s)
    return max(1.0, started_s + job.left_s)


def _find_earliest_slot(
    grid: NDArray[np.float64], free: NDArray[np.int64], size: int, duration_s: float
) -> tuple[int, int] | None:
    """Find the earliest grid interval in which `size` GPUs are free for `duration_s`; None if there is none."""
    for start in np.flatnonzero(free >= size).tolist():
        end = int(np.searchsorted(grid, grid[start] + duration_s))
        if free[start:end].min() >= size:
            return start, end
    return None
