"""Marginal value of additional GPUs for each job, from the concave envelope of its value curve."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


class AllocationSteps(NamedTuple):
    """Allocation steps, one per row: value per GPU, GPUs added, job index and the job's resulting size."""

    gain: Floats
    gpus: Ints
    job: Ints
    size: Ints

    def select(self, rows: Ints) -> AllocationSteps:
        return AllocationSteps(self.gain[rows], self.gpus[rows], self.job[rows], self.size[rows])


def compute_allocation_steps(
    sizes: Floats, values: Floats, urgent: NDArray[np.bool_], protected: NDArray[np.bool_], groups: Ints, gpus: int
) -> AllocationSteps:
    """Compute the steps of each job's least concave majorant from (0, 0), so that a dip between sizes blocks no job.

    Args:
        sizes: float64 [max sizes, jobs], ascending and padded with 0.
        values: Value of each size; -inf if it is unavailable.
        urgent: Jobs whose first step precedes all others.
        protected: Urgent jobs whose first step must be their smallest size.
        groups: Group of each job. Within a group, only value decides.
        gpus: Cluster size. Steps that can never be granted are omitted.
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
        sizes, values = sizes.take(selected, axis=1), values.take(selected, axis=1)
        reached = sizes[best, np.arange(len(jobs))]
        found.append((gain, reached - size[selected], jobs, reached))
        size, value = reached, values[best, np.arange(len(jobs))]
        if len(found) == 1:
            for group in np.flatnonzero(np.bincount(groups[jobs], found[0][1]) >= budget):
                in_group = groups[jobs] == group
                cutoff[groups == group] = _find_cutoff_value(gain[in_group], found[0][1][in_group], budget)
        sizes, values = sizes[1:], values[1:]  # every job is past its smallest size
    gain, extra, jobs, reached = (np.concatenate(column) for column in zip(*found, strict=True))
    return AllocationSteps(gain, extra.astype(np.int64), jobs, reached.astype(np.int64)).select(
        _argsort_descending(gain)
    )


def _argsort_descending(values: Floats) -> Ints:
    """Argsort in descending order. Equal to a stable sort but three times faster, by fixing the few ties afterward."""
    order = np.argsort(-values)
    follows = np.append(False, values[order][1:] == values[order][:-1])
    equals = np.flatnonzero(follows | np.append(follows[1:], False))
    order[equals] = order[equals][np.lexsort((order[equals], np.cumsum(~follows)[equals]))]
    return order


def _find_cutoff_value(values: Floats, gpus: Floats, budget: float) -> float:
    """Return the value below which no step can be granted, judging by first steps. Later steps only raise it."""
    order = np.argsort(-values)
    last = values[order[np.searchsorted(np.cumsum(gpus[order]), budget)]]
    return float(last) if np.isfinite(last) else 0.0
