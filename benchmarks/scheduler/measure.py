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

from benchmarks.harness import Report
from benchmarks.scheduler import idle_gpus, node_faults, philly_trace, team_month
from benchmarks.scheduler.simulated_cluster import FOLDERS, WORKLOADS, Simulator
from ripieno.orchestrator.controller.scheduling import Backfill, Fifo, Goodput, Las, Policy, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import (
    UNITS,
    Cluster,
    Node,
    Run,
    Shape,
    Strategy,
    make_gpu_nodes,
)
from ripieno.orchestrator.controller.scheduling.loss_budget import LOSES_NOTHING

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
Like that baseline, those rows have no loss budget and no reservations.
"""

CYCLES = 200
ONE_GPU = Shape(gpu=UNITS)


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    """Run the benchmark.

    Args:
        quick: Use one workload at two loads, and a sixteenth of Philly.
        part: "team", "workloads", "drawn", "philly" (or one load, as "philly 0.9"), "idle", "speed", "faults",
            or "" for all but the last.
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
        if part in ("", "team"):
            team_month.measure(report, traces, quick=quick)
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
                if not all(same):
                    raise SystemExit(f"at load {load}, the simulator does not reproduce Tiresias' published results")


def _measure_sampled_workloads(report: Report, traces: Path, quick: bool) -> None:
    """Compare with `las`, which has no tuned constants, on new workloads that nothing was tuned on."""
    simulator, seeds = Simulator(traces), range(2 if quick else DRAWN)
    for load in (1.0, 2.0):
        means: dict[str, list[float]] = {}
        for name in ("las", "goodput", "goodput, durations unknown", "fifo, packed"):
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
                    "mean completion, s: from": min(means[name]),
                    "mean completion, s: to": max(means[name]),
                    "of las'": mean(ratios),
                    "from": min(ratios),
                    "to": max(ratios),
                }
            )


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
            _add_speed_row(report, jobs, users, name, [*took_ms])
    took_ms = _decisions_ms(Goodput(), jobs, users, elastic=False, is_mixed=True)
    _add_speed_row(report, jobs, users, "goodput, mixed", [*took_ms])


def _add_speed_row(report: Report, jobs: int, users: int, policy: str, took_ms: Sequence[float]) -> None:
    median, p99 = np.percentile(took_ms, [50, 99]).tolist()
    row = {"jobs and GPUs": jobs, "users": users, "policy": policy, "first, ms": took_ms[0]}
    report.rows.append({**row, "median, ms": median, "p99, ms": p99})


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
    return Run(
        str(number),
        str(number % users),
        0.0,
        ONE_GPU,
        sizes,
        [size**exponent for size in sizes],
        left,
        cost=LOSES_NOTHING,
    )


def _draw_mixed_job(random: Random, number: int, users: int) -> Run:
    gpu = int(random.choice([0.5, 1, 1, 1, 2, 4, 8]) * UNITS)
    shape = Shape(4 * gpu, gpu, random.choice([0, 32, 64]) * gpu)
    counts = (random.choice([1, 1, 2]),)
    return Run(
        str(number), str(number % users), 0.0, shape, counts, (1.0,), random.lognormvariate(8, 1.5), cost=LOSES_NOTHING
    )
