"""`dynamic` against static k, `full` and the other quorums, in virtual time and with real processes.

`--part` takes `virtual`, `processes`, `variable_batches` or a setting's name; the default is the first three.
`--traces FOLDER` uses recorded stragglers instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import TypeAlias

import torch

from benchmarks.backup_workers.case_results import CaseResult, measure_case
from benchmarks.backup_workers.cases import GROUPS, MOVING, Group
from benchmarks.backup_workers.latency_traces import QUICK_SEEDS as QUICK_TRACE_SEEDS
from benchmarks.backup_workers.latency_traces import SEEDS as TRACE_SEEDS
from benchmarks.backup_workers.latency_traces import SETTINGS as TRACED
from benchmarks.backup_workers.latency_traces import SOURCE, UNEQUAL, TracedJob, load_traces
from benchmarks.backup_workers.real_processes import measure_wall_clock
from benchmarks.backup_workers.simulated_training import WORKERS
from benchmarks.backup_workers.variable_batches import measure_variable_batches
from benchmarks.harness import Report, Target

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
    report.targets.extend(_list_targets(cells))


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
    ratios = [cell.ratio for cell in cells]
    unequal = [cell.full / cell.took("dynamic") for cell in cells if cell.spread >= UNEQUAL]
    report.targets += [
        Target("`dynamic` / best static k in hindsight, median over traces", median(ratios), 1.05, "lower"),
        Target(f"full / `dynamic`, median where the spread is >= {UNEQUAL}", median(unequal), 1.5, "higher"),
        Target(f"full / `dynamic`, minimum where the spread is >= {UNEQUAL}", min(unequal), 1.5, "higher", "research"),
    ]


Task: TypeAlias = tuple[Group, str | TracedJob, Sequence[int], Sequence[int]]


def _measure_cases(tasks: Sequence[Task]) -> list[CaseResult]:
    with ProcessPoolExecutor(initializer=torch.set_num_threads, initargs=(1,), mp_context=get_context("spawn")) as pool:
        return list(pool.map(measure_case, *zip(*tasks, strict=True)))


def _list_targets(cells: Sequence[CaseResult]) -> list[Target]:
    """The limit is the best static k in hindsight, which a quorum that has to learn the delays can only approach."""
    stationary = [cell for cell in cells if cell.round_trips not in MOVING and cell.group.name != "noise"]
    targets = []
    if stationary:
        ratios = [cell.ratio for cell in stationary]
        targets += [
            Target("`dynamic` / best static k, median over stationary cells", median(ratios), 1.05, "lower"),
            Target("`dynamic` / best static k, worst stationary cell", max(ratios), 1.2, "lower"),
        ]
    for cell in cells:
        name = f"{cell.group.name}, {cell.round_trips}"
        if cell.round_trips == "Pareto":
            goal = 0.9 * cell.full / cell.best
            targets.append(Target(f"{name}: full / `dynamic`", cell.full / cell.took("dynamic"), goal, "higher"))
        elif cell.round_trips in MOVING or cell.group.name == "noise":
            goal = 1.3 if cell.group.name == "noise" else 1.2 if cell.round_trips == "half" else 1.0
            targets.append(Target(f"{name}: `dynamic` / best static k", cell.ratio, goal, "lower", kind="research"))
    return targets
