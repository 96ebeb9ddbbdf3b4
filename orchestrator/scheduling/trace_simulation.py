"""Simulation of a job trace on a virtual cluster, with the controller's decision."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from math import ceil, inf
from random import Random
from typing import NamedTuple

from ripieno.orchestrator.scheduling.cluster_model import UNITS, Cluster, Run, Shape, Slots, make_gpu_nodes
from ripieno.orchestrator.scheduling.decision import decide
from ripieno.orchestrator.scheduling.fair_share import compute_fair_shares
from ripieno.orchestrator.scheduling.policy_interface import LONG_GPU_S, Policy

CYCLE_S = 60.0  # between decisions while jobs are waiting
START_S = 30.0  # start-up time without progress
LOST_S = 15.0  # progress lost per failure: half the snapshot interval
RACK = 1024  # number of GPUs for which the mean time between failures is usually quoted
ONE_GPU = Shape(gpu=UNITS)  # a trace does not say which GPUs must be on one node


class Arrival(NamedTuple):
    """A job in a trace. `duration_s` is its uninterrupted running time on `gpus` GPUs."""

    name: str
    user: str
    arrived_s: float
    gpus: int
    duration_s: float


class JobOutcome(NamedTuple):
    """A job's outcome: wait for its first start, time from arrival to completion, and number of preemptions."""

    arrival: Arrival
    waited_s: float
    took_s: float
    stopped: int


class UsageSample(NamedTuple):
    """GPUs in use and GPUs requested after a scheduling decision."""

    now_s: float
    used: int
    demand: int


@dataclass(slots=True)
class TraceResult:
    """The result of simulating a trace.

    Attributes:
        outcomes: Job outcomes in completion order.
        moments: One per scheduling decision.
        satisfied: Per user, the fraction of their fair share that they had at each oversubscribed moment.
    """

    gpus: int
    outcomes: list[JobOutcome] = field(default_factory=list)
    moments: list[UsageSample] = field(default_factory=list)
    satisfied: dict[str, list[float]] = field(default_factory=dict)

    @property
    def used(self) -> float:
        """GPU utilization up to the last arrival."""
        last_s = max(outcome.arrival.arrived_s for outcome in self.outcomes)
        used_s = sum(
            moment.used * (min(after.now_s, last_s) - moment.now_s)
            for moment, after in zip(self.moments, self.moments[1:], strict=False)
            if moment.now_s < last_s
        )
        return used_s / (self.gpus * last_s) if last_s else 0.0

    @property
    def fairness(self) -> float:
        """Jain's index of user satisfaction, from 1 / users (one user gets everything) to 1 (equal)."""
        means = [sum(parts) / len(parts) for parts in self.satisfied.values()]
        return sum(means) ** 2 / (len(means) * sum(mean**2 for mean in means)) if any(means) else 1.0


def simulate_trace(
    arrivals: Sequence[Arrival],
    policy: Policy,
    nodes: int,
    gpus_per_node: int,
    *,
    shares: Mapping[str, float] = {},
    failure_h: float = inf,
    seed: int = 0,
) -> TraceResult:
    """Simulate until all jobs have finished. A job that needs more GPUs than exist gets all of them.

    Args:
        arrivals: In time order.
        failure_h: Mean hours between failures per `RACK` GPUs. Each failure costs `LOST_S` and a restart.
    """
    result, random, now_s, next_ = TraceResult(nodes * gpus_per_node), Random(seed), 0.0, 0
    cluster_nodes = make_gpu_nodes(nodes, gpus_per_node)
    active: dict[str, _SimulatedJob] = {}
    ends: list[tuple[float, str]] = []  # a heap, with stale entries for preempted jobs
    while active or next_ < len(arrivals):
        waits = any(not job.held for job in active.values())
        soonest_s = min(ends[0][0] if ends else inf, arrivals[next_].arrived_s if next_ < len(arrivals) else inf)
        now_s = now_s + CYCLE_S if waits else max(now_s + CYCLE_S, ceil(soonest_s / CYCLE_S) * CYCLE_S)
        while ends and ends[0][0] <= now_s:
            end_s, name = heappop(ends)
            if name in active and active[name].ends_s == end_s:
                job = active.pop(name)
                duration_s = end_s - job.arrival.arrived_s
                result.outcomes.append(JobOutcome(job.arrival, job.waited_s, duration_s, job.stopped))
        while next_ < len(arrivals) and arrivals[next_].arrived_s <= now_s:
            arrival = arrivals[next_]
            active[arrival.name] = _SimulatedJob(arrival, min(arrival.gpus, result.gpus), arrival.duration_s)
            next_ += 1
        state = Cluster(now_s, cluster_nodes, [job.to_run(now_s) for job in active.values()], shares)
        placed = decide(state, policy).slots
        for name, job in active.items():
            if (allocation := placed.get(name, ())) != job.held:
                job.move(allocation, now_s, random, failure_h)
                if allocation:
                    heappush(ends, (job.ends_s, name))
        _record_usage(result, state, placed)
    return result


def _record_usage(result: TraceResult, state: Cluster, placed: Mapping[str, Slots]) -> None:
    """Record GPU usage and each user's satisfaction."""
    demand, allocated = Counter[str](), Counter[str]()
    for job in state.runs:
        demand[job.user] += job.counts[0]
        allocated[job.user] += job.counts[0] if job.id in placed else 0
    result.moments.append(UsageSample(state.now_s, allocated.total(), demand.total()))
    if demand.total() > result.gpus:
        for user, entitled in compute_fair_shares(demand, state.shares, result.gpus).items():
            result.satisfied.setdefault(user, []).append(min(1.0, allocated[user] / entitled))


@dataclass(slots=True)
class _SimulatedJob:
    """An unfinished job. `left_s` and `served_gpu_s` are as of its last allocation change; for `long_s` see `Job`."""

    arrival: Arrival
    gpus: int
    left_s: float
    held: Slots = ()
    changed_s: float | None = None
    ends_s: float = inf
    served_gpu_s: float = 0.0
    long_s: float | None = None
    waited_s: float = 0.0
    stopped: int = 0
    waits: Run | None = None  # cached `Run` while it is waiting

    def to_run(self, now_s: float) -> Run:
        """Return the job as the decision sees it."""
        if self.waits is None:
            job = self._make_run(now_s)
            self.waits = None if self.held else job
            return job
        return self.waits

    def _make_run(self, now_s: float) -> Run:
        name, user, arrived_s, _, _ = self.arrival
        served_gpu_s = self._get_served_gpu_s(now_s)
        if self.long_s is None and served_gpu_s >= LONG_GPU_S:
            self.long_s = now_s - (served_gpu_s - LONG_GPU_S) / self.gpus
        return Run(
            name,
            user,
            arrived_s,
            ONE_GPU,
            (self.gpus,),
            (1.0,),
            self._get_remaining_s(now_s),
            self.held,
            self.changed_s,
            served_gpu_s,
            self.long_s,
        )

    def move(self, allocation: Slots, now_s: float, random: Random, failure_h: float) -> None:
        """Move the job to other GPUs, or to none."""
        self.left_s, self.served_gpu_s = self._get_remaining_s(now_s), self._get_served_gpu_s(now_s)
        if self.changed_s is None:
            self.waited_s = now_s - self.arrival.arrived_s
        elif self.held:
            self.stopped += 1
        self.held, self.changed_s, self.ends_s, self.waits = allocation, now_s, inf, None
        if allocation:
            self.ends_s = now_s + START_S + self.left_s + sum(self._iter_failures(random, failure_h))

    def _iter_failures(self, random: Random, failure_h: float) -> Iterator[float]:
        """Yield the seconds lost to each failure before the job ends."""
        if failure_h < inf:
            time_s, mean_s = 0.0, failure_h * 3600 * RACK / self.gpus
            while (time_s := time_s + random.expovariate(1 / mean_s)) < self.left_s:
                yield START_S + LOST_S

    def _get_remaining_s(self, now_s: float) -> float:
        if not self.held or self.changed_s is None:
            return self.left_s
        return min(self.left_s, self.ends_s - max(now_s, self.changed_s + START_S))

    def _get_served_gpu_s(self, now_s: float) -> float:
        return self.served_gpu_s + (self.gpus * (now_s - self.changed_s) if self.held and self.changed_s else 0.0)
