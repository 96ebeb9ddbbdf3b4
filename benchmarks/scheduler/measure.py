"""Completion times on Pollux's workloads against the published ones, and the time of a scheduling decision."""

from __future__ import annotations

import gc
import json
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean

import numpy as np
from msgspec import structs

from benchmarks.harness import Report, Target
from benchmarks.scheduler import idle_gpus, philly_trace
from benchmarks.scheduler.simulated_cluster import FOLDERS, WORKLOADS, Simulator
from ripieno.orchestrator.scheduling import Backfill, Fifo, Goodput, Job, Las, Policy, State

DRAWN = 10
POLICIES: Mapping[str, tuple[Policy, float]] = {
    "goodput": (Goodput(), 1.0),
    "goodput, durations unknown": (Goodput(by="served"), 1.0),
    "goodput, half of the jobs rigid": (Goodput(), 0.5),
    "las": (Las(), 0.0),
    "backfill": (Backfill(), 0.0),
    "fifo": (Fifo(), 0.0),
}
"""Each policy, with the fraction of jobs that are elastic."""

PROTOTYPE = {
    "goodput": {0.5: 1453.0, 1.0: 2469.0, 1.5: 3008.0, 2.0: 3964.0},
    "goodput, durations unknown": {0.5: 1469.0, 1.0: 2641.0, 1.5: 3482.0, 2.0: 5042.0},
}
"""Mean completion in seconds of the rule's prototype. The target is at most 1.03 times this."""

LONGEST_H = 8.0  # target for the longest wait without a GPU when half of the jobs are rigid
CYCLE_MS = 50.0  # target for the 99th percentile of CYCLES decisions, with 10,000 jobs and GPUs
ELASTIC_CYCLE_MS = 75.0  # `goodput` also sizes each job; about twice what `backfill` takes to order them
CYCLES = 200


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    """Run the benchmark.

    Args:
        quick: Use one workload at two loads, and a sixteenth of Philly. The workload targets need the full run.
        part: "workloads", "drawn", "philly" (or one load, as "philly 0.9"), "idle", "speed", or "" for all.
        traces: Pollux's folder simulator/; not needed for "idle" and "speed".
    """
    report = Report("scheduler", {"quick": quick, "nodes": 16, "GPUs": 64})
    if part not in ("idle", "speed"):
        if traces is None:
            raise SystemExit(
                "--traces FOLDER is missing: simulator/ of github.com/petuum/adaptdl, branch osdi21-artifact"
            )
        if part in ("", "workloads"):
            _measure_workloads(report, traces, quick)
        if part in ("", "drawn"):
            _measure_sampled_workloads(report, traces, quick)
        if part in ("", "philly") or part.startswith("philly "):
            philly_trace.measure(report, traces, quick, part.partition(" ")[2])
    if part in ("", "idle"):
        idle_gpus.measure(report, quick=quick)
    if part in ("", "speed"):
        _measure_speed(report, quick)
    return report


def _measure_workloads(report: Report, traces: Path, quick: bool) -> None:
    simulator, numbers = Simulator(traces), range(1, 2 if quick else WORKLOADS + 1)
    for load in (0.5, 1.0) if quick else FOLDERS:
        published = {name: _load_published(traces, name, load) for name in ("pollux", "tiresias")}
        for name, (policy, elastic) in POLICIES.items():
            ended = {
                number: simulator.simulate(simulator.workload(load, number), policy, partial(_is_elastic, elastic))
                for number in numbers
            }
            means = {number: mean(job.completion_s for job in jobs) for number, jobs in ended.items()}
            pollux = {number: mean(published["pollux"][number].values()) for number in numbers}
            longest_h = max(job.longest_wait_s for jobs in ended.values() for job in jobs) / 3600
            report.rows.append(
                {
                    "load": load,
                    "policy": name,
                    "mean completion, s": mean(means.values()),
                    "of Pollux's": mean(means.values()) / mean(pollux.values()),
                    "better in": f"{sum(means[number] < pollux[number] for number in numbers)} of {len(numbers)}",
                    "longest without a GPU, h": longest_h,
                }
            )
            if name == "las":
                same = [
                    job.completion_s == published["tiresias"][n][job.name] for n, jobs in ended.items() for job in jobs
                ]
                report.targets.append(Target(f"load {load}: jobs as in Tiresias' results", mean(same), 1.0, "higher"))
            if name.endswith("rigid"):
                report.targets.append(Target(f"load {load}: {name}, longest wait, h", longest_h, LONGEST_H, "lower"))
            if name in PROTOTYPE and not quick:
                limit = 1.03 * PROTOTYPE[name][load]
                report.targets.append(Target(f"load {load}: {name}, s", mean(means.values()), limit, "lower"))


def _measure_sampled_workloads(report: Report, traces: Path, quick: bool) -> None:
    """Compare with `las`, which has no tuned constants, on new workloads that nothing was tuned on."""
    simulator, seeds = Simulator(traces), range(2 if quick else DRAWN)
    for load in (1.0, 2.0):
        means: dict[str, list[float]] = {}
        for name in ("las", "goodput", "goodput, durations unknown"):
            policy, elastic = POLICIES[name]
            ended = (
                simulator.simulate(simulator.sample_workload(load, seed), policy, partial(_is_elastic, elastic))
                for seed in seeds
            )
            means[name] = [mean(job.completion_s for job in jobs) for jobs in ended]
            ratios = [ours / las for ours, las in zip(means[name], means["las"], strict=True)]
            report.rows.append(
                {
                    "load of sampled workloads": load,
                    "policy": name,
                    "mean completion, s": mean(means[name]),
                    "of las'": mean(ratios),
                    "from": min(ratios),
                    "to": max(ratios),
                }
            )
            if name != "las":
                report.targets.append(Target(f"load {load}: {name}, worst of las'", max(ratios), 1.0, "lower"))


def _is_elastic(part: float, number: int) -> bool:
    return number % 10 >= 10 * (1 - part)


def _load_published(traces: Path, policy: str, load: float) -> dict[int, dict[str, int]]:
    """Return each job's published completion time in seconds, by workload number."""
    file = traces / "results-jobload" / f"{policy}-{load}" / "summary.json"
    found = json.loads(file.read_text(encoding="utf-8"))["jcts"]
    return {int(name.removeprefix("workload-")): jobs for name, jobs in found.items()}


def _measure_speed(report: Report, quick: bool) -> None:
    """Time consecutive decisions on a full cluster, with 2 % of the jobs replaced each time."""
    gc.freeze()  # as a controller does
    for jobs, users in ((1_000, 1),) if quick else ((1_000, 1), (10_000, 1), (10_000, 100)):
        for name, policy in (("fifo", Fifo()), ("backfill", Backfill()), ("las", Las()), ("goodput", Goodput())):
            took_ms = list(_decisions_ms(policy, jobs, users, elastic=name == "goodput"))
            row = {"jobs and GPUs": jobs, "users": users, "policy": name, "first, ms": took_ms[0]}
            median, p99 = np.percentile(took_ms, [50, 99]).tolist()
            report.rows.append({**row, "median, ms": median, "p99, ms": p99})
            if jobs == 10_000:
                goal_ms = ELASTIC_CYCLE_MS if name == "goodput" else CYCLE_MS
                report.targets.append(Target(f"{name}, 10,000 jobs of {users}, p99 ms", p99, goal_ms, "lower"))


def _decisions_ms(policy: Policy, count: int, users: int, *, elastic: bool) -> Iterator[float]:
    random, shares = Random(0), {str(user): 1.0 for user in range(users)} if users > 1 else {}
    jobs = [_job(random, number, elastic, users) for number in range(count)]
    for cycle in range(1, CYCLES + 1):
        state = State(60.0 * cycle, count // 8, 8, jobs, shares)
        started_s = time.thread_time()
        placed = policy.place(state)
        yield 1e3 * (time.thread_time() - started_s)
        for number, job in enumerate(jobs):
            held = placed.get(job.id, {})
            left = job.left - 60 * sum(held.values()) ** 0.7
            if left <= 0 or random.random() < 0.02:
                jobs[number] = _job(random, number + count * cycle, elastic, users)
            elif held != job.held:
                jobs[number] = structs.replace(job, held=held, left=left, changed_s=state.now_s)


def _job(random: Random, number: int, elastic: bool, users: int) -> Job:
    exponent, left = random.uniform(0.5, 0.95), random.lognormvariate(8, 1.5)
    sizes = (1, 2, 4, 8, 16, 32, 64) if elastic else (random.choice([1, 1, 1, 2, 4, 8, 16]),)
    return Job(str(number), str(number % users), 0.0, sizes, [size**exponent for size in sizes], left)
