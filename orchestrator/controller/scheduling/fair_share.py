"""Priorities, weighted fair share and quotas. Users without a weight have weight 1."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from itertools import groupby
from operator import attrgetter

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from ripieno.orchestrator.controller.scheduling.policy_interface import Job, State

Ints = NDArray[np.int64]

USAGE_STEP = 0.25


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
        weights = discount_weights(
            {user: state.shares.get(user, 1.0) for user in users}, state.usage, state.gpus
        ).values()
        total = sum(weights)
        self._shares = np.array([state.gpus * weight / total for weight in weights])
        self.groups: Ints = np.unique(self._priority, return_inverse=True)[1] * len(users) + self._user

    def order(self, jobs: Ints, gpus: Ints, protected: NDArray[np.bool_]) -> Ints:
        """Return the order in which GPU requests are granted. `jobs` holds each request's job index.

        Non-preemptible requests come first, then higher priorities, then requests within their user's share. Ties keep
        their order. A user's share is their discounted weight over the total weight of the users present.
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


def discount_weights(weights: Mapping[str, float], usage: Mapping[str, float], gpus: float) -> Mapping[str, float]:
    """Lower the weights of users by their recent usage. One who has used exactly their share keeps half.

    Usage counts in steps of USAGE_STEP of a share, so that a few minutes of it move no GPU between equal users.
    """
    total = sum(weights.values())
    discounted = {}
    for user, weight in weights.items():
        shares_used = usage.get(user, 0.0) / (gpus * weight / total) if gpus else 0.0
        discounted[user] = weight / (1 + shares_used // USAGE_STEP * USAGE_STEP)
    return discounted


def apply_quotas(jobs: Sequence[Job], quotas: Mapping[str, int], claiming: Container[str] = ()) -> Sequence[Job]:
    """Apply quotas: drop jobs that would exceed them, and let each user's first elastic jobs grow into the rest.

    Args:
        jobs: In order of precedence.
        quotas: Maximum concurrent GPUs by user. Other users are unlimited.
        claiming: IDs of waiting jobs for which their users' quotas are kept free, except from higher priorities.
    """
    left, admitted = dict(quotas), dict[str, Job]()
    for job in sorted(jobs, key=lambda job: (not job.held, -job.priority, job.id not in claiming)):
        if job.user not in quotas or job.held or job.sizes[0] <= left[job.user]:
            admitted[job.id] = job
        if job.id in admitted or job.id in claiming:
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

    Within a priority, the next job is the oldest of the user with the fewest GPUs per weight, counting their recent
    usage and earlier turns.
    Source: Demers, Keshav and Shenker 1989, SIGCOMM (fair queueing), with GPUs for bytes.
    """
    received = defaultdict[str, float](float, state.usage)
    order = [job for job in state.jobs if job.held]
    for job in order:
        received[job.user] += sum(job.held.values())
    wait = sorted((job for job in state.jobs if not job.held), key=attrgetter("priority"), reverse=True)
    for _, group in groupby(wait, key=attrgetter("priority")):
        jobs = list(group)
        numbers = {user: number for number, user in enumerate(dict.fromkeys([job.user for job in jobs]))}
        turns = []  # what the job's user has received before it, per weight
        for job in jobs:
            before = received[job.user]
            turns.append(before / state.shares.get(job.user, 1.0))
            received[job.user] = before + job.sizes[0]
        positions = np.lexsort(([numbers[job.user] for job in jobs], turns))
        order += [jobs[position] for position in positions.tolist()]
    return order


def sort_by_precedence(state: State) -> Sequence[Job]:
    """Sort jobs: non-preemptible running jobs, then by priority, running before waiting, then in queue order."""
    jobs = _order_by_fair_queueing(state) if state.shares else state.jobs
    protected = [job for job in jobs if job.held and job.keeps]
    others = [job for job in jobs if job.held and not job.keeps] + [job for job in jobs if not job.held]
    by_priority = attrgetter("priority")
    return sorted(protected, key=by_priority, reverse=True) + sorted(others, key=by_priority, reverse=True)
