"""`goodput`: each GPU goes to the job with the highest measured speed-up from it, favoring short jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Annotated, Literal, TypeAlias

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from ripieno.orchestrator.scheduling.fair_share import Precedence
from ripieno.orchestrator.scheduling.free_gpus import FreeGpus
from ripieno.orchestrator.scheduling.marginal_gpu_value import AllocationSteps, Floats, Ints, compute_allocation_steps
from ripieno.orchestrator.scheduling.node_placement import place_on_nodes
from ripieno.orchestrator.scheduling.policy_types import Gpus, Job, State

HORIZON_S = 300.0  # time within which a resize must pay off
FRESH_S = 3600.0  # a rigid job is not preempted for this long after it starts
YOUNG_GPU_S = 300.0
UNKNOWN = (np.nan,)  # speed at the smallest size

Flags: TypeAlias = NDArray[np.bool_]
Rank: TypeAlias = Literal["left", "served"]


@dataclass(frozen=True, slots=True)
class Goodput:
    """Gives each GPU to the job that it speeds up most, favoring short jobs.

    Maximizes Σ wᵢ·sᵢ(gᵢ) over the GPU counts gᵢ, where s is the speed-up over one GPU, with one sort of the concave
    envelopes. w = √(fraction of jobs with at least as much work left), or (GPU-seconds served + YOUNG_GPU_S)^-¼ when
    ranking by service. Unmeasured jobs, and jobs that have waited longer than `patience_h`, go first at their smallest
    size. A rigid job runs for at least FRESH_S after it starts.
    Source: our own rule, evaluated on the workload of Qiao et al. 2021, OSDI (Pollux); for the ranking, Berg et al.
        2020 (heSRPT).
    Cost: 0.03 s for 10,000 jobs on 10,000 GPUs.
    """

    by: Annotated[
        Rank,
        Meta(
            description="which jobs get priority. `left` favors jobs with the least remaining work, and "
            "`served` favors jobs that have used the least GPU time"
        ),
    ] = "left"
    patience_h: Annotated[
        float,
        Meta(
            gt=0,
            le=10_000,
            description="hours that a job may wait without a GPU before it moves to the front of the queue",
        ),
    ] = 4.0

    def place(self, state: State) -> Mapping[str, Gpus]:
        if not state.jobs:
            return {}
        offers, rights = _JobArrays.from_jobs(state.jobs), Precedence(state)
        protected = offers.protected & (offers.held > 0)
        since_s = state.now_s - offers.since_s
        fresh = offers.rigid & (offers.held > 0) & (since_s < FRESH_S)
        overdue = (offers.held == 0) & (since_s > 3600 * self.patience_h)
        urgent, guaranteed = protected | offers.unknown | fresh | overdue, protected | overdue
        values = self._compute_values(state, offers)
        steps = compute_allocation_steps(offers.sizes, values, urgent, guaranteed, rights.groups, state.gpus)
        kept = protected[steps.job] & (steps.size == steps.gpus)
        granted = steps.select(rights.order(steps.job, steps.gpus, kept))
        placed, free = place_on_nodes(state, _grant_steps(state, granted), offers.held)
        _assign_leftovers(state, steps, placed, free)
        return placed

    def _compute_values(self, state: State, offers: _JobArrays) -> Floats:
        """Return the value of each size: the job's weight times its speed-up, discounted by the cost of resizing."""
        with np.errstate(invalid="ignore", divide="ignore"):
            lasts_s = np.minimum(offers.left / offers.speeds, HORIZON_S)
            moves = (offers.held > 0) & (offers.sizes != offers.held)
            discount = lasts_s / (lasts_s + state.change_s)
            np.putmask(discount, ~moves, 1.0)
            values = self._compute_weights(state.jobs, offers) * (discount * offers.speeds / offers.single_speed)
        values[0, offers.unknown] = 0.0
        np.putmask(values, np.isnan(values), -np.inf)
        return values

    def _compute_weights(self, jobs: Sequence[Job], offers: _JobArrays) -> Floats:
        if self.by == "served":
            return np.asarray((np.array([job.served_gpu_s for job in jobs]) + YOUNG_GPU_S) ** -0.25)
        work = np.where(offers.unknown, 0.0, offers.left / offers.single_speed)  # GPU-seconds
        return np.asarray(np.sqrt(1 - np.searchsorted(np.sort(work), work, "left") / len(work)))


@dataclass(frozen=True, slots=True)
class _JobArrays:
    """Jobs as arrays.

    Attributes:
        sizes, speeds: [max sizes, jobs], padded with 0 and NaN.
        single_speed: Speed on one GPU.
        since_s: Time of the last allocation change, or of arrival.
    """

    sizes: Floats
    speeds: Floats
    single_speed: Floats
    unknown: Flags
    left: Floats
    held: Floats
    since_s: Floats
    rigid: Flags
    protected: Flags

    @classmethod
    def from_jobs(cls, jobs: Sequence[Job]) -> _JobArrays:
        kinds: dict[tuple[int, ...], int] = {}  # few entries: most jobs have the same sizes
        kind = [kinds.setdefault(tuple(job.sizes if job.speeds else job.sizes[:1]), len(kinds)) for job in jobs]
        sizes = _pad_columns([*kinds], padding=0.0)[:, kind]
        speeds = _pad_columns([job.speeds or UNKNOWN for job in jobs], padding=np.nan)
        return cls(
            sizes,
            speeds,
            speeds[0] / sizes[0],
            np.isnan(speeds[0]),
            np.array([job.left for job in jobs], dtype=float),
            np.array([sum(job.held.values()) if job.held else 0 for job in jobs], dtype=float),
            np.array([job.arrived_s if job.changed_s is None else job.changed_s for job in jobs], dtype=float),
            np.asarray((sizes[1:] == 0).all(axis=0)),
            np.array([job.keeps for job in jobs]),
        )


def _pad_columns(rows: Sequence[Sequence[float]], padding: float) -> Floats:
    """Pad rows and transpose them to [longest row, rows]."""
    counts = np.fromiter(map(len, rows), int, len(rows))
    valid = np.arange(counts.max()) < counts[:, None]
    table = np.full(valid.shape, padding)
    table[valid] = np.fromiter(chain.from_iterable(rows), float, counts.sum())
    return np.ascontiguousarray(table.T)


def _grant_steps(state: State, steps: AllocationSteps) -> Ints:
    """Grant steps in order until no GPUs are left, and return each job's size.

    A job whose step does not fit takes what it can use of the remainder and gets no further step.
    """
    fit = int(np.searchsorted(np.cumsum(steps.gpus), state.gpus, "right"))
    sizes = np.zeros(len(state.jobs), dtype=np.int64)
    np.maximum.at(sizes, steps.job[:fit], steps.size[:fit])
    left, missed = state.gpus - int(steps.gpus[:fit].sum()), set[int]()
    for gpus, job, size in zip(*(column[fit:].data for column in steps[1:]), strict=True):
        if not left:
            break
        if gpus <= left and job not in missed:
            sizes[job] = size
            left -= gpus
        elif job not in missed:
            missed.add(job)
            current = int(sizes[job])
            sizes[job] = max(
                (size for size in state.jobs[job].sizes if current < size <= current + left), default=current
            )
            left -= sizes[job] - current
    return sizes


def _assign_leftovers(state: State, steps: AllocationSteps, placed: dict[str, Gpus], free_gpus: FreeGpus) -> None:
    """Give leftover GPUs to elastic jobs that would have none, at their smallest size."""
    for number in steps.job[steps.size == steps.gpus].data:  # in order of first steps
        if not free_gpus.gpus:
            return
        job = state.jobs[number]
        if job.id not in placed and not job.rigid and (gpus := free_gpus.allocate_packed(job.sizes[0])):
            placed[job.id] = gpus
