"""The order of the jobs whose durations are unknown, for `goodput`.

Most jobs are short, and one that has run for long is likely to go on for long. So it yields to a newcomer. Jobs that
arrived together do not yield to each other: they are often equally long, and taking turns would delay all of them.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from ripieno.orchestrator.controller.scheduling.fair_share import sort_by_precedence
from ripieno.orchestrator.controller.scheduling.policy_interface import Job, State

LONG_S = 3600.0
"""A job yields to one that arrived when it had run for this long, unless it is known to end within this time."""

SERVED_FACTOR = 4.0
"""It must also have run for this many times as long as the other job, so that two long jobs rarely swap."""


class Admission(NamedTuple):
    """The jobs that fit together at their smallest sizes, and the others, each in order of precedence."""

    admitted: Sequence[Job]
    deferred: Sequence[Job]


def admit_jobs(state: State) -> Admission:
    """Admit the running jobs, and then each waiting job that fits, if need be in place of the longest-running ones."""
    order = sort_by_precedence(state)
    admitted = {job.id: job for job in order if job.held}
    free = state.gpus - sum(job.sizes[0] for job in admitted.values())
    long = sorted(filter(_is_long, admitted.values()), key=attrgetter("served_s"))
    refused: dict[tuple[int, int], float] = {}  # by size and priority, the lowest threshold that found too few GPUs
    for job in order:
        if job.held:
            continue
        size = job.sizes[0]
        if size > free:
            if not long:
                continue
            threshold_s = LONG_S + max(state.now_s - job.arrived_s, SERVED_FACTOR * job.served_s)
            if threshold_s >= refused.get((size, job.priority), threshold_s + 1):
                continue
            if not (positions := _find_yielding(long, job.priority, size - free, threshold_s)):
                refused[size, job.priority] = threshold_s
                continue
            free += sum(admitted.pop(long.pop(position).id).sizes[0] for position in positions)
        admitted[job.id] = job
        free -= size
        if _is_long(job):
            insort(long, job, key=attrgetter("served_s"))
    return Admission([*admitted.values()], [job for job in order if job.id not in admitted])


def _is_long(job: Job) -> bool:
    return not job.keeps and min(job.served_s, job.left_s) >= LONG_S


def _find_yielding(long: Sequence[Job], priority: int, gpus: int, threshold_s: float) -> list[int]:
    """Return the positions of the last jobs that together free this many GPUs, descending; none if they are too few."""
    positions = []
    for position in reversed(range(len(long))):
        job = long[position]
        if job.served_s < threshold_s:
            break
        if job.priority <= priority:
            positions.append(position)
            gpus -= job.sizes[0]
            if gpus <= 0:
                return positions
    return []
