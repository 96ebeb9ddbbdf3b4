"""Priorities, weighted fair share and quotas. Users without a weight have weight 1."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import groupby

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from ripieno.orchestrator.scheduling.policy_interface import Job, State

Ints = NDArray[np.int64]


class Precedence:
    """Precedence among jobs, by priority and their users' fair shares.

    Attributes:
        groups: Group of each job. Jobs in one group have equal precedence.
    """

    def __init__(self, state: State) -> None:
        users: dict[str, int] = {}
        owners = [job.user for job in state.jobs] if state.shares else [""] * len(state.jobs)
        numbers = [users.setdefault(user, len(users)) for user in owners]
        self._user = np.array(numbers, dtype=np.min_scalar_type(len(users)))  # small integer types sort faster
        self._priority = np.array([job.priority for job in state.jobs], dtype=np.int64)
        weights = [state.shares.get(user, 1.0) for user in users]
        total = sum(weights)
        self._shares = np.array([state.gpus * weight / total for weight in weights])
        self.groups: Ints = np.unique(self._priority, return_inverse=True)[1] * len(users) + self._user

    def order(self, jobs: Ints, gpus: Ints, protected: NDArray[np.bool_]) -> Ints:
        """Return the order in which GPU requests are granted. `jobs` holds each request's job index.

        Non-preemptible requests come first, then higher priorities, then requests within their user's share. Ties keep
        their order. A user's share is their weight over the total weight of the users present.
        """
        priority, user = self._priority[jobs], self._user[jobs]
        order = np.lexsort((-priority, ~protected))
        if len(self._shares) == 1:
            return order
        one_by_one = order[np.argsort(user[order], kind="stable")]  # grouped by user
        demand = np.bincount(user, gpus, len(self._shares))
        before, owners = np.cumsum(demand) - demand, user[one_by_one]
        entitled = np.zeros(len(gpus), bool)
        entitled[one_by_one] = np.cumsum(gpus[one_by_one]) - before[owners] <= self._shares[owners]
        return np.lexsort((~entitled, -priority, ~protected))


def apply_quotas(jobs: Sequence[Job], quotas: Mapping[str, int]) -> Sequence[Job]:
    """Apply quotas: drop jobs that would exceed them, and let each user's first elastic jobs grow into the rest.

    Args:
        jobs: In order of precedence.
        quotas: Maximum concurrent GPUs by user. Other users are unlimited.
    """
    left, admitted = dict(quotas), dict[str, Job]()
    for job in sorted(jobs, key=lambda job: not job.held):
        if job.user not in quotas or job.held or job.sizes[0] <= left[job.user]:
            admitted[job.id] = job
            left[job.user] = left.get(job.user, 0) - job.sizes[0]
    for job in jobs:
        if job.id in admitted and job.user in quotas and not job.rigid:
            sizes = [size for size in job.sizes if size <= job.sizes[0] + max(0, left[job.user])]
            left[job.user] -= sizes[-1] - sizes[0]
            admitted[job.id] = structs.replace(job, sizes=sizes, speeds=job.speeds[: len(sizes)])
    return [admitted[job.id] for job in jobs if job.id in admitted]


def compute_fair_shares(demand: Mapping[str, float], shares: Mapping[str, float], gpus: int) -> Mapping[str, float]:
    """Compute each user's weighted max-min fair share of the GPUs."""
    entitled, left = dict[str, float](), float(gpus)
    weights = {user: shares.get(user, 1.0) for user, count in demand.items() if count}
    for user in sorted(weights, key=lambda user: demand[user] / weights[user]):  # smallest demand per weight first
        entitled[user] = min(demand[user], left * weights[user] / sum(weights.values()))
        left -= entitled[user]
        del weights[user]
    return entitled


def _order_by_fair_queueing(state: State) -> Sequence[Job]:
    """Order the waiting jobs by fair queueing, after the running ones.

    Within a priority, the next job is the oldest of the user with the fewest GPUs per weight, counting earlier turns.
    Source: Demers, Keshav and Shenker 1989, SIGCOMM (fair queueing), with GPUs for bytes.
    """
    received, order = Counter[str](), [job for job in state.jobs if job.held]
    for job in order:
        received[job.user] += sum(job.held.values())
    wait = sorted((job for job in state.jobs if not job.held), key=lambda job: -job.priority)
    for _, group in groupby(wait, key=lambda job: job.priority):
        queues = defaultdict[str, deque[Job]](deque)
        for job in group:
            queues[job.user].append(job)
        weights = {user: state.shares.get(user, 1.0) for user in queues}
        heap = [(received[user] / weights[user], number, user) for number, user in enumerate(queues)]
        heapify(heap)
        while heap:
            _, number, user = heappop(heap)
            order.append(queues[user].popleft())
            received[user] += order[-1].sizes[0]
            if queues[user]:
                heappush(heap, (received[user] / weights[user], number, user))
    return order


def sort_by_precedence(state: State) -> Sequence[Job]:
    """Sort jobs: non-preemptible running jobs, then by priority, running before waiting, then in queue order."""
    jobs = _order_by_fair_queueing(state) if state.shares else state.jobs
    return sorted(jobs, key=lambda job: (not (job.held and job.keeps), -job.priority, not job.held))
