"""Microsoft's Philly trace: 82,247 jobs from 2017, on 10,000 GPUs with a realistic failure rate."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from benchmarks.harness import Report
from ripieno.orchestrator.controller.scheduling import POLICIES
from ripieno.orchestrator.controller.simulator.job_trace_csv import read_trace
from ripieno.orchestrator.controller.simulator.simulated_cluster import CYCLE_S
from ripieno.orchestrator.controller.simulator.trace_simulation import START_S, Arrival, TraceResult, simulate_trace

NODES, GPUS = 1250, 8
FAILURE_H = 7.9
"""Mean time between failures per 1,024 GPUs. Source: Kokolis et al. 2024, arXiv:2410.21680."""

LOADS = (0.7, 0.9, 1.1)
QUICK = 16  # --quick divides both the jobs and the nodes by this


def measure(report: Report, traces: Path, quick: bool, load: str) -> None:
    """Add one row per policy. `load` is one of LOADS, or "" for all."""
    arrivals = read_trace(traces / "traces" / "philly.csv")
    nodes = NODES
    if quick:
        arrivals, nodes = arrivals[::QUICK], NODES // QUICK
    for part in [float(load)] if load else LOADS:
        compressed = _compress_arrivals(arrivals, part, nodes * GPUS)
        most_gpu_s = _bound_gpu_s(compressed, nodes * GPUS)
        shares = dict.fromkeys({arrival.user for arrival in arrivals}, 1.0)
        for name, policy in POLICIES.items():
            started_s = time.process_time()
            simulated = simulate_trace(
                compressed, policy(), nodes, GPUS, shares=shares, failure_h=FAILURE_H, resuming=1.0
            )
            used = simulated.used * nodes * GPUS * compressed[-1].arrived_s / most_gpu_s
            took_s = time.process_time() - started_s
            report.rows.append(
                {
                    "load": part,
                    "policy": name,
                    **_summarize(simulated),
                    "utilization / achievable": used,
                    "CPU, s": took_s,
                }
            )


def _compress_arrivals(arrivals: Sequence[Arrival], load: float, gpus: int) -> Sequence[Arrival]:
    """Compress the arrival times so that the work that fits before the last arrival is `load` of the capacity."""
    run_s, widths = (np.array([getattr(arrival, name) for arrival in arrivals]) for name in ("duration_s", "gpus"))
    when = np.array([arrival.arrived_s for arrival in arrivals]) / arrivals[-1].arrived_s
    shortest_s, longest_s = 3600.0, 1e8
    for _ in range(60):
        window_s = (shortest_s + longest_s) / 2
        if (np.minimum(run_s, window_s * (1 - when)) * widths).sum() > load * gpus * window_s:
            shortest_s = window_s
        else:
            longest_s = window_s
    return [arrival._replace(arrived_s=float(part * window_s)) for arrival, part in zip(arrivals, when, strict=True)]


def _summarize(simulated: TraceResult) -> Mapping[str, float]:
    durations, waited = (
        np.array([getattr(job, name) for job in simulated.outcomes]) for name in ("took_s", "waited_s")
    )
    return {
        "mean completion, s": float(durations.mean()),
        "p99 completion, s": float(np.percentile(durations, 99)),
        "mean wait, s": float(waited.mean()),
        "p99 wait, s": float(np.percentile(waited, 99)),
        "GPUs used": simulated.used,
        "fairness": simulated.fairness,
        "stopped": sum(job.stopped for job in simulated.outcomes),
    }


def _bound_gpu_s(arrivals: Sequence[Arrival], gpus: int) -> float:
    """Bound the GPU-seconds usable before the last arrival, by a clairvoyant schedule with free preemption.

    The job with the longest remaining time goes first, which leaves as many jobs as possible for the end.
    Source: the level algorithm, Muntz and Coffman 1970, JACM 17(2), in steps of CYCLE_S.
    """
    arrived_s, durations_s, widths = (np.array([float(arrival[field]) for arrival in arrivals]) for field in (2, 4, 3))
    left_s, most_gpu_s = START_S + durations_s, 0.0
    for now_s in np.arange(0.0, arrived_s[-1], CYCLE_S):
        active = np.flatnonzero((arrived_s < now_s + CYCLE_S) & (left_s > 0))
        active = active[np.argsort(-left_s[active])]
        demand = np.minimum(left_s[active], CYCLE_S) * widths[active]
        before = np.cumsum(demand) - demand
        granted = np.clip(gpus * CYCLE_S - before, 0.0, demand)
        left_s[active] -= granted / widths[active]
        most_gpu_s += granted.sum()
    return float(most_gpu_s)
