"""`goodput`: each GPU goes to the job with the highest measured speed-up from it, favoring short jobs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import Annotated, Literal, NamedTuple, TypeAlias

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from ripieno.orchestrator.controller.scheduling.admission import admit_jobs
from ripieno.orchestrator.controller.scheduling.fair_share import Precedence
from ripieno.orchestrator.controller.scheduling.free_gpu_allocation import FreeGpus
from ripieno.orchestrator.controller.scheduling.policy_interface import Gpus, Job, State

HORIZON_S = 300.0  # time within which a resize must pay off
YOUNG_GPU_S = 300.0  # added to the GPU-seconds served, so that a new job has a finite weight
UNKNOWN = (np.nan,)  # speed at the smallest size

Flags: TypeAlias = NDArray[np.bool_]
Rank: TypeAlias = Literal["left", "served"]

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Goodput:
    """Gives each GPU to the job that it speeds up most, favoring short jobs.

    Maximizes Σ wᵢ·sᵢ(gᵢ) over the GPU counts gᵢ, where s is the speed-up over one GPU, with one sort of the concave
    envelopes. w = √(fraction of jobs with at least as much work left), or (GPU-seconds served + YOUNG_GPU_S)^-¼ when
    ranking by service. Unmeasured jobs run at their smallest size. They go first if `admit_jobs` admits them, and
    otherwise last.
    Source: our own rule, evaluated on the workload of Qiao et al. 2021, OSDI (Pollux); for the ranking, Berg et al.
        2020 (heSRPT).
    Cost: 0.03 s for 10,000 jobs on 10,000 GPUs.
    """

    by: Annotated[
        Rank,
        Meta(
            description="which jobs get priority: `left` for those with the least work left, or `served` for those "
            "that have used the least GPU time so far"
        ),
    ] = "left"

    shares_gpus = True
    preempts = True
    preempts_equals = True

    def place(self, state: State) -> Mapping[str, Gpus]:
        if not state.jobs:
            return {}
        offers, rights = JobArrays.from_jobs(state.jobs), Precedence(state)
        protected = offers.protected & (offers.held > 0)
        steps = self._list_steps(state, offers, protected, rights.groups)
        kept = protected[steps.job] & (steps.size == steps.gpus)
        granted = steps.select(rights.order(steps.job, steps.gpus, kept))
        placed, free = _allocate(state, _grant_steps(state, granted), offers.held)
        _assign_leftovers(state, steps, placed, free)
        return placed

    def _list_steps(self, state: State, offers: JobArrays, protected: Flags, groups: Ints) -> AllocationSteps:
        """Return the steps in the order in which they are granted among jobs of equal precedence."""
        values = self._compute_values(state, offers)
        steps = compute_allocation_steps(
            offers.sizes, values, protected | offers.unknown, protected, groups, state.gpus, ~offers.unknown
        ).sort_within_jobs()
        if not offers.unknown.any():
            return steps
        admitted, deferred = admit_jobs(state)
        places = {job.id: place for place, job in enumerate(admitted, -len(admitted))}
        places |= {job.id: place for place, job in enumerate(deferred, 1)}
        order = np.array([places[job.id] for job in state.jobs]) * offers.unknown
        return steps.select(np.argsort(order[steps.job], kind="stable"))

    def _compute_values(self, state: State, offers: JobArrays) -> Floats:
        """Return the value of each size: the job's weight times its speed-up, discounted by the cost of resizing."""
        with np.errstate(invalid="ignore", divide="ignore"):
            duration_s = np.minimum(offers.left / offers.speeds, HORIZON_S)
            resized = (offers.held > 0) & (offers.sizes != offers.held)
            discount = duration_s / (duration_s + state.change_s)
            np.putmask(discount, ~resized, 1.0)
            values = self._compute_weights(state.jobs, offers) * (discount * offers.speeds / offers.single_speed)
        values[0, offers.unknown] = 0.0
        np.putmask(values, np.isnan(values), -np.inf)
        return values

    def _compute_weights(self, jobs: Sequence[Job], offers: JobArrays) -> Floats:
        if self.by == "served":
            return np.asarray((np.array([job.served_gpu_s for job in jobs]) + YOUNG_GPU_S) ** -0.25)
        work = np.where(offers.unknown, 0.0, offers.left / offers.single_speed)  # GPU-seconds
        return np.asarray(np.sqrt(1 - np.searchsorted(np.sort(work), work, "left") / len(work)))


@dataclass(frozen=True, slots=True)
class JobArrays:
    """Jobs as arrays.

    Attributes:
        sizes, speeds: [max sizes, jobs], padded with 0 and NaN.
        single_speed: Speed on one GPU.
    """

    sizes: Floats
    speeds: Floats
    single_speed: Floats
    unknown: Flags
    left: Floats
    held: Floats
    protected: Flags

    @classmethod
    def from_jobs(cls, jobs: Sequence[Job]) -> JobArrays:
        kinds: dict[tuple[int, ...], int] = {}  # few entries: most jobs have the same sizes
        kind = [kinds.setdefault(tuple(job.sizes if job.speeds else job.sizes[:1]), len(kinds)) for job in jobs]
        sizes = _pad_columns([*kinds], padding=0.0).take(kind, axis=1)  # indexing would give column-major order
        speeds = _pad_columns([job.speeds or UNKNOWN for job in jobs], padding=np.nan)
        return cls(
            sizes,
            speeds,
            speeds[0] / sizes[0],
            np.isnan(speeds[0]),
            np.array([job.left for job in jobs], dtype=float),
            np.array([sum(job.held.values()) if job.held else 0 for job in jobs], dtype=float),
            np.array([job.keeps for job in jobs]),
        )


def _pad_columns(rows: Sequence[Sequence[float]], padding: float) -> Floats:
    """Pad rows and transpose them to [longest row, rows]."""
    counts = np.fromiter(map(len, rows), int, len(rows))
    values = np.fromiter(chain.from_iterable(rows), float, counts.sum())
    if counts.min() == counts.max():
        return np.ascontiguousarray(values.reshape(len(rows), -1).T)
    valid = np.arange(counts.max()) < counts[:, None]
    table = np.full(valid.shape, padding)
    table[valid] = values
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
        if job.id not in placed and not job.rigid and (gpus := free_gpus.allocate(job.sizes[0])):
            placed[job.id] = gpus


class AllocationSteps(NamedTuple):
    """Allocation steps, one per row: value per GPU, GPUs added, job index and the job's resulting size."""

    gain: Floats
    gpus: Ints
    job: Ints
    size: Ints

    def select(self, rows: Ints) -> AllocationSteps:
        return AllocationSteps(self.gain[rows], self.gpus[rows], self.job[rows], self.size[rows])

    def sort_within_jobs(self) -> AllocationSteps:
        """Order each job's steps by size. If it scales linearly, rounding can give a later step the higher gain."""
        places = np.argsort(self.job, kind="stable")
        rows = np.empty_like(places)
        rows[places] = places[np.argsort(self.job[places] << 32 | self.size[places], kind="stable")]
        return self.select(rows)


def compute_allocation_steps(
    sizes: Floats, values: Floats, urgent: Flags, protected: Flags, groups: Ints, gpus: int, counted: Flags
) -> AllocationSteps:
    """Compute the steps of each job's least concave majorant from (0, 0), so that a dip between sizes blocks no job.

    Args:
        sizes: float64 [max sizes, jobs], ascending and padded with 0.
        values: Value of each size; -inf if it is unavailable.
        urgent: Jobs whose first step precedes all others.
        protected: Urgent jobs whose first step must be their smallest size.
        groups: Group of each job. Within a group, only value decides.
        gpus: Cluster size. Steps that can never be granted are omitted.
        counted: Jobs that count toward that, because the caller leaves their steps in place.
    Returns:
        Steps by descending value. Ties go to first steps, then to the earlier job.
    """
    jobs, cutoff, budget = np.arange(sizes.shape[1]), np.zeros(sizes.shape[1]), gpus + sizes.max()
    size, value = np.zeros(len(jobs)), np.zeros(len(jobs))  # size and value that each job has reached
    found: list[tuple[Floats, Floats, Ints, Floats]] = []
    while sizes.size:
        extra = sizes - size
        with np.errstate(invalid="ignore", divide="ignore"):
            slopes = (values - value) / extra
        np.putmask(slopes, extra <= 0, -np.inf)
        best = slopes.argmax(axis=0)
        if not found:
            best[protected] = 0
        gain = slopes[best, np.arange(len(jobs))]
        if not found:
            gain[urgent] = np.inf
        selected = np.flatnonzero((gain > 0) & (gain >= cutoff[jobs]))
        jobs, best, gain = jobs[selected], best[selected], gain[selected]
        if len(selected) < sizes.shape[1]:
            sizes = sizes.take(selected, axis=1)
            values = values.take(selected, axis=1)
        reached = sizes[best, np.arange(len(jobs))]
        found.append((gain, reached - size[selected], jobs, reached))
        size, value = reached, values[best, np.arange(len(jobs))]
        if len(found) == 1:
            for group in np.flatnonzero(np.bincount(groups[jobs], found[0][1] * counted[jobs]) >= budget):
                in_group = (groups[jobs] == group) & counted[jobs]
                cutoff[groups == group] = _find_cutoff_value(gain[in_group], found[0][1][in_group], budget)
        sizes, values = sizes[1:], values[1:]  # every job is past its smallest size
    gain, extra, jobs, reached = (np.concatenate(column) for column in zip(*found, strict=True))
    return AllocationSteps(gain, extra.astype(np.int64), jobs, reached.astype(np.int64)).select(
        _argsort_descending(gain)
    )


def _argsort_descending(values: Floats) -> Ints:
    """Argsort in descending order. Equal to a stable sort but three times faster, by fixing the few ties afterward."""
    order = np.argsort(-values)
    ordered = values[order]
    ties_previous = np.append(False, ordered[1:] == ordered[:-1])
    tied = np.flatnonzero(ties_previous | np.append(ties_previous[1:], False))
    order[tied] = order[tied][np.lexsort((order[tied], np.cumsum(~ties_previous)[tied]))]
    return order


def _find_cutoff_value(values: Floats, gpus: Floats, budget: float) -> float:
    """Return the value below which no step can be granted, judging by first steps. Later steps only raise it."""
    order = np.argsort(-values)
    last = values[order[np.searchsorted(np.cumsum(gpus[order]), budget)]]
    return float(last) if np.isfinite(last) else 0.0


def _allocate(state: State, sizes: Ints, current: Floats) -> tuple[dict[str, Gpus], FreeGpus]:
    """Return each job's GPUs and the free ones. Larger jobs come first, and so get the first choice of nodes."""
    unchanged = (sizes > 0) & (sizes == current)
    placed = {job.id: job.held for job in compress(state.jobs, unchanged.tolist())}
    free = FreeGpus(state, placed.values())
    new = np.flatnonzero((sizes > 0) & ~unchanged)
    for number in new[np.lexsort((new, -sizes[new]))].tolist():
        if gpus := free.allocate(int(sizes[number])):
            placed[state.jobs[number].id] = gpus
    return placed, free
