"""Completion times on Pollux's workloads against the published ones, and the time of a scheduling decision."""

from __future__ import annotations

import gc
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from statistics import mean

import numpy as np
from msgspec import structs

from benchmarks.harness import Report, Target
from benchmarks.scheduler import idle_gpus, node_faults, philly_trace
from benchmarks.scheduler.simulated_cluster import FOLDERS, WORKLOADS, Simulator
from ripieno.orchestrator.scheduling import Backfill, Fifo, Goodput, Las, Policy, decide
from ripieno.orchestrator.scheduling.cluster_model import UNITS, Cluster, Node, Run, Shape, Strategy, make_gpu_nodes

DRAWN = 10
POLICIES: Mapping[str, tuple[Policy, float, Strategy]] = {
    "goodput": (Goodput(), 1.0, "pack"),
    "goodput, durations unknown": (Goodput(by="served"), 1.0, "pack"),
    "goodput, half of the jobs rigid": (Goodput(), 0.5, "pack"),
    "las": (Las(), 0.0, "emptiest"),
    "backfill": (Backfill(), 0.0, "emptiest"),
    "fifo": (Fifo(), 0.0, "emptiest"),
    "las, packed": (Las(), 0.0, "pack"),
    "backfill, packed": (Backfill(), 0.0, "pack"),
    "fifo, packed": (Fifo(), 0.0, "pack"),
}
"""Each policy, with the fraction of jobs that are elastic, and their placement.

The controller packs. "emptiest" is the placement of the published baseline, whose results check this simulator.
"""

RELEASED = {
    "goodput": {0.5: 0.944, 1.0: 0.904, 1.5: 0.818, 2.0: 0.745},
    "goodput, durations unknown": {0.5: 0.954, 1.0: 0.959, 1.5: 0.955, 2.0: 0.951},
    "goodput, half of the jobs rigid": {0.5: 1.096, 1.0: 1.053, 1.5: 1.052, 2.0: 1.102},
    "las": {0.5: 1.363, 1.0: 1.468, 1.5: 1.678, 2.0: 1.898},
    "backfill": {0.5: 1.585, 1.0: 3.34, 1.5: 4.565, 2.0: 4.753},
    "fifo": {0.5: 2.743, 1.0: 8.85, 1.5: 10.656, 2.0: 11.285},
}
RATIO_MARGIN = 0.03
"""The ratios to Pollux's completion times in release 0.3.0, and the target for exceeding them."""

PROTOTYPE = {
    "goodput": {0.5: 1453.0, 1.0: 2469.0, 1.5: 3008.0, 2.0: 3964.0},
    "goodput, durations unknown": {0.5: 1469.0, 1.0: 2641.0, 1.5: 3482.0, 2.0: 5042.0},
}
"""Mean completion in seconds of the rule's prototype. The target is at most 1.03 times this."""

LONGEST_H = 8.0  # target for the longest wait without a GPU when half of the jobs are rigid
CYCLE_MS = 50.0  # target for the 99th percentile of CYCLES decisions, with 10,000 jobs and GPUs
ELASTIC_CYCLE_MS = 75.0  # `goodput` also sizes each job; about twice what `backfill` takes to order them
CYCLES = 200
ONE_GPU = Shape(gpu=UNITS)


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    """Run the benchmark.

    Args:
        quick: Use one workload at two loads, and a sixteenth of Philly. The workload targets need the full run.
        part: "workloads", "drawn", "philly" (or one load, as "philly 0.9"), "idle", "speed", "faults", or ""
            for all but the last.
        traces: Pollux's folder simulator/; not needed for "idle" and "speed". For "faults", the folder of
            InfiniteHBD's fault_trace.json.
    """
    report = Report("scheduler", {"quick": quick, "nodes": 16, "GPUs": 64})
    if part == "faults":
        if traces is None or not (traces / "fault_trace.json").exists():
            raise SystemExit("--traces FOLDER must have fault_trace.json of github.com/stepfun-ai/InfiniteHBD-Trace")
        node_faults.measure(report, traces, quick=quick)
    elif part not in ("idle", "speed"):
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
        for name, (policy, elastic, strategy) in POLICIES.items():
            ended = {
                number: simulator.simulate(
                    simulator.workload(load, number), policy, partial(_is_elastic, elastic), strategy
                )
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
            if not quick:
                ratio = mean(means.values()) / mean(pollux.values())
                limit = RELEASED[name.removesuffix(", packed")][load] + RATIO_MARGIN
                report.targets.append(Target(f"load {load}: {name}, of Pollux's", ratio, limit, "lower"))
            if name in PROTOTYPE and not quick:
                limit = 1.03 * PROTOTYPE[name][load]
                report.targets.append(Target(f"load {load}: {name}, s", mean(means.values()), limit, "lower"))


def _measure_sampled_workloads(report: Report, traces: Path, quick: bool) -> None:
    """Compare with `las`, which has no tuned constants, on new workloads that nothing was tuned on."""
    simulator, seeds = Simulator(traces), range(2 if quick else DRAWN)
    for load in (1.0, 2.0):
        means: dict[str, list[float]] = {}
        for name in ("las", "goodput", "goodput, durations unknown"):
            policy, elastic, strategy = POLICIES[name]
            ended = (
                simulator.simulate(
                    simulator.sample_workload(load, seed), policy, partial(_is_elastic, elastic), strategy
                )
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
            took_ms = _decisions_ms(policy, jobs, users, elastic=name == "goodput")
            p99 = _add_speed_row(report, jobs, users, name, [*took_ms])
            if jobs == 10_000:
                goal_ms = ELASTIC_CYCLE_MS if name == "goodput" else CYCLE_MS
                report.targets.append(Target(f"{name}, 10,000 jobs of {users}, p99 ms", p99, goal_ms, "lower"))
    took_ms = _decisions_ms(Goodput(), jobs, users, elastic=False, is_mixed=True)
    _add_speed_row(report, jobs, users, "goodput, mixed", [*took_ms])


def _add_speed_row(report: Report, jobs: int, users: int, policy: str, took_ms: Sequence[float]) -> float:
    """Add a row, and return its 99th percentile."""
    median, p99 = np.percentile(took_ms, [50, 99]).tolist()
    row = {"jobs and GPUs": jobs, "users": users, "policy": policy, "first, ms": took_ms[0]}
    report.rows.append({**row, "median, ms": median, "p99, ms": p99})
    return float(p99)


def _decisions_ms(policy: Policy, count: int, users: int, *, elastic: bool, is_mixed: bool = False) -> Iterator[float]:
    """Yield each decision's time. `is_mixed` adds unequal nodes, memory, quotas, and workers of 0.5 to 8 GPUs."""
    random, shares = Random(0), {str(user): 1.0 for user in range(users)} if users > 1 else {}
    draw_job = partial(_draw_mixed_job, random) if is_mixed else partial(_job, random, elastic=elastic)
    jobs = [draw_job(number, users=users) for number in range(count)]
    nodes = make_gpu_nodes(count // 8, 8)
    quotas = {}
    if is_mixed:
        sizes = [8, 8, 4] * (count // 20)
        nodes = [Node(str(n), 8 * gpus * UNITS, gpus * UNITS, 64 * gpus * UNITS) for n, gpus in enumerate(sizes)]
        quotas = dict.fromkeys(shares, 2 * count // users * UNITS)
    for cycle in range(1, CYCLES + 1):
        state = Cluster(60.0 * cycle, nodes, jobs, shares, gpu_quotas=quotas)
        started_s = time.thread_time()
        placed = decide(state, policy).slots
        yield 1e3 * (time.thread_time() - started_s)
        for number, job in enumerate(jobs):
            held = placed.get(job.id, ())
            left = job.left - 60 * len(held) ** 0.7
            if left <= 0 or random.random() < 0.02:
                jobs[number] = draw_job(number + count * cycle, users=users)
            elif held != job.slots:
                jobs[number] = structs.replace(job, slots=held, left=left, changed_s=state.now_s)


def _job(random: Random, number: int, elastic: bool, users: int) -> Run:
    exponent, left = random.uniform(0.5, 0.95), random.lognormvariate(8, 1.5)
    sizes = (1, 2, 4, 8, 16, 32, 64) if elastic else (random.choice([1, 1, 1, 2, 4, 8, 16]),)
    return Run(str(number), str(number % users), 0.0, ONE_GPU, sizes, [size**exponent for size in sizes], left)


def _draw_mixed_job(random: Random, number: int, users: int) -> Run:
    gpu = int(random.choice([0.5, 1, 1, 1, 2, 4, 8]) * UNITS)
    shape = Shape(4 * gpu, gpu, random.choice([0, 32, 64]) * gpu)
    counts = (random.choice([1, 1, 2]),)
    return Run(str(number), str(number % users), 0.0, shape, counts, (1.0,), random.lognormvariate(8, 1.5))
