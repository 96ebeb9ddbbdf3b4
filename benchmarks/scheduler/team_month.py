"""Four weeks of a team's jobs on 64 GPUs, drawn from the Philly trace, where a stop loses all unsaved work."""

from __future__ import annotations

import csv
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from math import ceil, inf
from pathlib import Path
from random import Random
from statistics import mean

from benchmarks.harness import Report
from ripieno.orchestrator.controller.scheduling import Goodput, Gpus, Policy, State
from ripieno.orchestrator.controller.scheduling.cluster_model import OVERDUE_S, UNITS, Cluster, Shape, make_gpu_nodes
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Kind, SimulatedRun, Workload

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
NODES = 8
GPUS_PER_NODE = 8
LOAD = 0.85
DAYS = 28
MAX_GPUS = 32
MAX_DURATION_S = 7 * DAY_S
FIRST_WEEK = datetime(2017, 10, 9)
WEEKS = 5

SEEDS = range(5, 10)
"""Nothing may be tuned on these. Use seeds from 100 for that."""

BASELINE = "fair share with reservations"


class FirstFit:
    """Starts every job that fits, beginning with the user of the least recent usage. Never preempts."""

    def place(self, state: State) -> Mapping[str, Gpus]:
        placed = {job.id: job.held for job in state.jobs if job.held}
        free = state.gpus - sum(gpus[0] for gpus in placed.values())
        for job in sorted(state.jobs, key=lambda job: state.usage.get(job.user, 0.0)):
            if not job.held and job.sizes[0] <= free:
                placed[job.id] = {0: job.sizes[0]}
                free -= job.sizes[0]
        return placed


SETTINGS: Sequence[tuple[str, Policy, float, float]] = (
    (BASELINE, FirstFit(), DAY_S, 0.0),
    ("first fit", FirstFit(), inf, 0.0),
    *(("goodput", Goodput(), OVERDUE_S, resuming) for resuming in (0.0, 0.1, 0.5, 1.0)),
)
"""Each row's name, policy, waiting time until a reservation, and fraction of jobs that resume."""


def measure(report: Report, traces: Path, *, quick: bool) -> None:
    """Add one row for each setting. `quick` takes one week of one seed."""
    with (traces / "traces" / "philly.csv").open(encoding="utf-8") as file:
        trace = [*csv.DictReader(file)]
    baseline: Mapping[str, float] = {}
    for name, policy, overdue_s, resuming in SETTINGS:
        draws = [draw_jobs(trace, seed, resuming, 7 if quick else DAYS) for seed in SEEDS[: 1 if quick else None]]
        figures = summarize([simulate(jobs, policy, overdue_s) for jobs in draws])
        baseline = baseline or figures
        ratios = {
            f"{key} / baseline": figures[f"{key}, h"] / baseline[f"{key}, h"]
            for key in ("mean completion", "longest wait")
        }
        report.rows.append({"scheduler": name, "resuming, %": round(100 * resuming), **figures, **ratios})


def draw_jobs(trace: Iterable[Mapping[str, str]], seed: int, resuming: float, days: int = DAYS) -> list[Workload]:
    """Draw jobs of one period until they make up LOAD. They keep their groups, arrival times, sizes and durations."""
    random = Random(seed)
    begin = FIRST_WEEK + timedelta(weeks=seed % WEEKS)
    rows = [*trace]
    random.shuffle(rows)
    missing = LOAD * NODES * GPUS_PER_NODE * days * DAY_S
    jobs: list[Workload] = []
    for row in rows:
        arrived_s = (datetime.fromisoformat(row["timestamp"]) - begin).total_seconds()
        gpus = int(row["num_gpus"])
        if missing <= 0 or gpus > MAX_GPUS or not 0 <= arrived_s < days * DAY_S:
            continue
        duration_s = min(float(row["duration"]), MAX_DURATION_S)
        kind: Kind = "resuming command" if random.random() < resuming else "command"
        nodes = ceil(gpus / GPUS_PER_NODE)
        shape = Shape(gpu=ceil(gpus / nodes) * UNITS)
        jobs.append(Workload(str(len(jobs)), row["cluster"], arrived_s, duration_s, kind, shape, nodes))
        missing -= gpus * duration_s
    return jobs


def simulate(jobs: Sequence[Workload], policy: Policy, overdue_s: float) -> Sequence[SimulatedRun]:
    shares = {job.user: 1.0 for job in jobs}
    settings = Cluster(0.0, make_gpu_nodes(NODES, GPUS_PER_NODE), (), shares, overdue_s=overdue_s)
    cluster = SimulatedCluster(settings, policy, jobs)
    cluster.run()
    return cluster.finished


def summarize(draws: Sequence[Sequence[SimulatedRun]]) -> dict[str, float]:
    """Return the mean completion time over the draws, and the worst draw's waits and losses."""
    completions_h = [mean(run.now_s - run.workload.arrived_s for run in runs) / HOUR_S for runs in draws]
    return {
        "mean completion, h": mean(completions_h),
        "mean completion, h: from": min(completions_h),
        "mean completion, h: to": max(completions_h),
        "longest wait, h": max(max(run.waits_s) for runs in draws for run in runs) / HOUR_S,
        "longest first wait, h": max(run.waits_s[0] for runs in draws for run in runs) / HOUR_S,
        "GPU time lost, %": max(100 * sum(run.lost for run in runs) / sum(run.used for run in runs) for runs in draws),
        "preemptions": mean(sum(len(run.waits_s) - 1 for run in runs) for runs in draws),
    }
