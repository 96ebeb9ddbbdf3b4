"""The table and plot of `ripieno controller simulate`, which compare scheduling policies on a job trace."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure
from rich.table import Table

from ripieno.orchestrator.controller.simulator.trace_simulation import TraceResult
from ripieno.orchestrator.runtime.result_files.chart_types import SERIES
from ripieno.orchestrator.text_formatting import format_duration

WIDTH = 110  # table width


def build_policy_table(results: Mapping[str, TraceResult]) -> Table:
    """Build a table with one row per policy."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim")
    table.add_column("policy", no_wrap=True)
    for name in ("mean completion", "median", "mean wait", "p99 wait", "preempted", "GPUs used", "lost", "fairness"):
        table.add_column(name, justify="right", no_wrap=True)
    for policy, result in results.items():
        durations, waited = (
            np.array([getattr(job, name) for job in result.outcomes]) for name in ("took_s", "waited_s")
        )
        times = durations.mean(), np.median(durations), waited.mean(), np.percentile(waited, 99)
        stopped = sum(job.stopped for job in result.outcomes)
        fair = f"{result.fairness:.2f}" if len(result.satisfied) > 1 else ""
        table.add_row(
            policy,
            *(format_duration(float(time_s)) for time_s in times),
            f"{stopped:,}",
            f"{result.used:.1%}",
            f"{result.lost:.1%}",
            fair,
        )
    return table


def plot_policies(results: Mapping[str, TraceResult], file: Path) -> None:
    """Plot waiting times, and GPU utilization up to the last arrival, as PNG or SVG."""
    figure = Figure(figsize=(12, 4.8), dpi=120, layout="constrained")
    waits, uses = figure.subplots(1, 2)
    for color, (policy, result) in zip(SERIES, results.items(), strict=False):
        waited = np.sort([job.waited_s for job in result.outcomes])
        waits.plot(waited, np.linspace(0, 100, len(waited)), color=color, label=policy)
        last_s = max(job.arrival.arrived_s for job in result.outcomes)
        moments = [moment for moment in result.moments if moment.now_s <= last_s]
        hours = [moment.now_s / 3600 for moment in moments]
        uses.step(hours, [100 * moment.used / result.gpus for moment in moments], color=color, where="post")
    waits.set(xlabel="seconds until the first start", ylabel="% of jobs", title="waiting time", xscale="symlog")
    uses.set(xlabel="hours", ylabel="% of GPUs", title="utilization", ylim=(0, 102))
    for axes in (waits, uses):
        axes.grid(alpha=0.25)
    waits.legend(fontsize="small")
    figure.savefig(file)
