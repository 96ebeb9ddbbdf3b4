"""Alibaba's production traces of mini-batch times, as latencies for the virtual pool.

They contain per-worker times for four jobs, and the per-iteration spread of ten workers for a hundred jobs.

Source: Alibaba Group, cluster-trace-gpu-v2020, mini-batch-time, https://github.com/alibaba/clusterdata, CC-BY-4.0.
"""

from __future__ import annotations

import csv
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import log, sqrt
from pathlib import Path
from statistics import fmean, median

from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, LogNormal

SOURCE = "Alibaba Group, cluster-trace-gpu-v2020, mini-batch-time, CC-BY-4.0"
SPREAD = "coefficient_variation.csv"
SETTINGS = ("C",)
SEEDS, QUICK_SEEDS = range(2), range(1)
DRAWN = 6
"""Jobs taken from the hundred, evenly spaced by median spread."""


@dataclass(frozen=True, slots=True)
class TracedJob:
    """Ten workers of a job. `spread` is the median over iterations of their coefficient of variation."""

    name: str
    workers: int
    spread: float
    times: Mapping[int, Sequence[float]] = field(default_factory=dict)
    spreads: Sequence[float] = ()

    def latency(self) -> Latency:
        """Create a latency model. Each run needs its own, because it counts each worker's mini-batches."""
        return ReplayedLatency(times=self.times) if self.times else LogNormalLatency(spreads=self.spreads)


@dataclass(frozen=True)
class ReplayedLatency(Latency):
    """Replays each worker's recorded times in a loop, so that slow periods keep their length."""

    times: Mapping[int, Sequence[float]] = field(default_factory=dict)
    done: Counter[int] = field(default_factory=Counter)

    def seconds(self, kind: str, worker: int, now_s: float, uniform: float) -> float:
        if kind != "gradient":
            return 0.0
        times = self.times[worker]
        self.done[worker] += 1
        return times[(self.done[worker] - 1) % len(times)]


@dataclass(frozen=True)
class LogNormalLatency(Latency):
    """Log-normal times with mean 1. A worker's n-th mini-batch has the spread of the job's n-th iteration."""

    spreads: Sequence[float] = ()
    done: Counter[int] = field(default_factory=Counter)

    def seconds(self, kind: str, worker: int, now_s: float, uniform: float) -> float:
        if kind != "gradient":
            return 0.0
        spread = self.spreads[self.done[worker] % len(self.spreads)]
        self.done[worker] += 1
        return LogNormal(sqrt(log(1 + spread**2))).seconds(uniform)


def load_traces(folder: Path) -> Sequence[TracedJob]:
    """Load the traces. Raises OSError if a file is missing."""
    jobs = [_load_job(folder / f"job_{number}_norm.csv", f"job {number}") for number in (1, 2, 3, 4)]
    return [*jobs, *_load_mix(folder / SPREAD)]


def _load_job(file: Path, name: str) -> TracedJob:
    """Load one job, with times relative to its mean mini-batch time."""
    with file.open(newline="") as lines:
        rows = [(int(row["worker"]), int(row["time"]), float(row["batch_time_norm"])) for row in csv.DictReader(lines)]
    mean = fmean(duration for _, _, duration in rows)
    times: dict[int, list[float]] = {}
    iterations: dict[int, list[float]] = {}
    for worker, iteration, duration in sorted(rows):
        times.setdefault(worker, []).append(duration / mean)
        iterations.setdefault(iteration, []).append(duration / mean)
    spread = median(_variation(durations) for durations in iterations.values())
    return TracedJob(name, len(times), spread, times=dict(enumerate(times.values())))


def _load_mix(file: Path) -> Sequence[TracedJob]:
    with file.open(newline="") as lines:
        jobs = [[float(spread) for spread in row[1:] if spread] for row in list(csv.reader(lines))[1:]]
    jobs.sort(key=median)
    chosen = [jobs[(2 * number + 1) * len(jobs) // (2 * DRAWN)] for number in range(DRAWN)]
    return [
        TracedJob(f"mix {number}", 10, median(spreads), spreads=spreads) for number, spreads in enumerate(chosen, 1)
    ]


def _variation(values: Sequence[float]) -> float:
    mean = fmean(values)
    return sqrt(fmean((value - mean) ** 2 for value in values)) / mean
