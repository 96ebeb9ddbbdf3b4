"""`dynamic` against static k, `full` and the other quorums, in virtual time and with real processes.

`--part` takes `virtual`, `processes`, `variable_batches` or a setting's name; the default is the first three.
`--traces FOLDER` uses recorded stragglers instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import TypeAlias

import torch

from benchmarks.backup_workers.case_results import CaseResult, measure_case
from benchmarks.backup_workers.cases import GROUPS, Group
from benchmarks.backup_workers.latency_traces import QUICK_SEEDS as QUICK_TRACE_SEEDS
from benchmarks.backup_workers.latency_traces import SEEDS as TRACE_SEEDS
from benchmarks.backup_workers.latency_traces import SETTINGS as TRACED
from benchmarks.backup_workers.latency_traces import SOURCE, TracedJob, load_traces
from benchmarks.backup_workers.real_processes import measure_wall_clock
from benchmarks.backup_workers.simulated_training import WORKERS
from benchmarks.backup_workers.variable_batches import measure_variable_batches
from benchmarks.harness import Report

SEEDS, QUICK_SEEDS = range(10), range(1)
PARTS = ("virtual", "processes", "variable_batches", *(group.name for group in GROUPS))


def measure(*, quick: bool, part: str = "", traces: Path | None = None) -> Report:
    """Run the benchmark. Raises ValueError for an unknown part, and OSError if the traces are missing."""
    if traces is not None:
        report = Report("backup_workers", {"quick": quick, "traces": SOURCE, "settings": list(TRACED)})
        measure_traces(report, traces, quick=quick)
        return report
    if part and part not in PARTS:
        raise ValueError(f"{part!r} is not a part of backup_workers; allowed: {', '.join(PARTS)}")
    report = Report("backup_workers", {"quick": quick, "part": part, "workers": WORKERS})
    groups = [group for group in GROUPS if part in ("", "virtual", group.name)]
    if groups:
        measure_simulated(report, groups, quick=quick)
    if part in ("", "processes"):
        measure_wall_clock(report, quick=quick)
    if part in ("", "variable_batches"):
        measure_variable_batches(report, quick=quick)
    return report


def measure_simulated(report: Report, groups: Sequence[Group], *, quick: bool) -> None:
    """Measure in virtual time, on all cores. `quick` uses one seed, and only the middle and the largest static k."""
    tasks: list[Task] = []
    for group in groups:
        ks = (group.ks[len(group.ks) // 2], WORKERS) if quick else group.ks
        tasks += [(group, name, ks, QUICK_SEEDS if quick else SEEDS) for name in group.round_trips]
    cells = _measure_cases(tasks)
    report.rows.extend(cell.row() for cell in cells)
    report.rows.extend(cell.static_row() for cell in cells)


def measure_traces(report: Report, folder: Path, *, quick: bool) -> None:
    """Measure every static k and every quorum on each recorded job and on their mix."""
    seeds = QUICK_TRACE_SEEDS if quick else TRACE_SEEDS
    groups = [group for group in GROUPS if group.name in TRACED]
    tasks: list[Task] = [
        (group, job, (3, 10) if quick else range(1, job.workers + 1), seeds)
        for job in load_traces(folder)
        for group in groups
    ]
    cells = _measure_cases(tasks)
    report.rows.extend(cell.row() for cell in cells)
    report.rows.extend(cell.static_row() for cell in cells)


Task: TypeAlias = tuple[Group, str | TracedJob, Sequence[int], Sequence[int]]


def _measure_cases(tasks: Sequence[Task]) -> list[CaseResult]:
    with ProcessPoolExecutor(initializer=torch.set_num_threads, initargs=(1,), mp_context=get_context("spawn")) as pool:
        return list(pool.map(measure_case, *zip(*tasks, strict=True)))
