"""Simulation of a job trace on the simulated cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import NamedTuple

from ripieno.orchestrator.controller.scheduling.cluster_model import Cluster, Slots, make_gpu_nodes
from ripieno.orchestrator.controller.scheduling.fair_share import compute_fair_shares
from ripieno.orchestrator.controller.scheduling.policy_interface import Policy
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Kind, SimulatedRun, Workload

START_S = 30.0  # default start-up time without progress
LOST_S = 15.0  # progress that a failure costs a job that resumes: half the snapshot interval
RACK = 1024  # number of GPUs for which the mean time between failures is usually quoted

MAX_FAILURES = 10
"""Failures of a job that does not resume. Without a limit, a large and long one would never end."""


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
        lost: The fraction of the allocated GPU time that preemptions and failures lost.
    """

    gpus: int
    outcomes: list[JobOutcome] = field(default_factory=list)
    moments: list[UsageSample] = field(default_factory=list)
    satisfied: dict[str, list[float]] = field(default_factory=dict)
    lost: float = 0.0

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
    resuming: float = 0.0,
    tasks: float = 0.0,
    start_s: float = START_S,
) -> TraceResult:
    """Simulate until all jobs have finished. A job that needs more GPUs than exist gets all of them.

    Args:
        arrivals: In time order.
        failure_h: Mean hours between failures per `RACK` GPUs. Each failure costs the unsaved work and a restart.
        resuming, tasks: The fractions of the jobs that are commands which save when they are stopped, and Tasks. The
            others are commands that lose everything.
        start_s: The time that each start takes.
    """
    result = TraceResult(nodes * gpus_per_node)
    random = Random(seed)
    kinds: list[Kind] = ["resuming command", "task", "command"]
    drawn = random.choices(kinds, [resuming, tasks, max(0.0, 1 - resuming - tasks)], k=len(arrivals))
    workloads = [  # with one worker for each GPU, since a trace does not say which GPUs must be on one node
        Workload(
            job.name, job.user, job.arrived_s, job.duration_s, kind, least=min(job.gpus, result.gpus), start_s=start_s
        )
        for job, kind in zip(arrivals, drawn, strict=True)
    ]
    cluster = SimulatedCluster(Cluster(0.0, make_gpu_nodes(nodes, gpus_per_node), (), shares), policy, workloads)
    failures = Counter[SimulatedRun]()
    while cluster.has_work:
        now_s = cluster.find_next_event_s()
        if failure_h < inf:
            for queued in cluster.queue.values():
                _inject_failures(queued.run, now_s, failure_h, random, failures)
        cluster.advance(now_s)
        cluster.schedule()
        _record_usage(result, cluster.cluster, cluster.plan.slots)
    by_name = {arrival.name: arrival for arrival in arrivals}
    for run in sorted(cluster.finished, key=lambda run: run.now_s):
        arrival = by_name[run.workload.name]
        result.outcomes.append(JobOutcome(arrival, run.waits_s[0], run.now_s - arrival.arrived_s, len(run.waits_s) - 1))
    result.lost = sum(run.lost for run in cluster.finished) / (sum(run.used for run in cluster.finished) or 1.0)
    return result


def _inject_failures(
    run: SimulatedRun, until_s: float, failure_h: float, random: Random, failures: Counter[SimulatedRun]
) -> None:
    """Let a run fail at random times of its work, up to `until_s`."""
    while run.workers and (run.workload.kind != "command" or failures[run] < MAX_FAILURES):
        working_s = max(run.now_s, run.working_s + LOST_S)  # so that it gets further at any rate of failures
        failed_s = working_s + random.expovariate(run.size / (failure_h * 3600 * RACK))
        if failed_s >= min(until_s, run.ends_s):
            return
        run.advance(failed_s)
        run.fail(LOST_S)
        failures[run] += 1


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
