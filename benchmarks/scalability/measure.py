"""Scalability: the cost per item of every loop whose size the user controls.

CPU time per item is measured at 100, 1,000 and 10,000 items. Growth is the last of these over the first.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence
from math import nan
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import Report
from benchmarks.scalability.control_plane import measure_control_plane
from benchmarks.scalability.controller_loops import WAITING
from benchmarks.scalability.engine_loops import ENGINE
from benchmarks.scalability.file_loops import FILES
from benchmarks.scalability.loop_interface import Loop
from benchmarks.scalability.tensor_loops import TENSORS

SIZES = (100, 1_000, 10_000)
LOOPS: Sequence[Loop] = (*ENGINE, *FILES, *TENSORS, *WAITING)
LEAST_S = 0.2  # small sizes are repeated for this long, and the fastest time counts
BEST_OF = 3


def measure(*, quick: bool, part: str = "") -> Report:
    """Measure the loops whose name contains `part`, or the part `control_plane`."""
    if part == "control_plane":
        return measure_control_plane(quick=quick)
    sizes = SIZES[:2] if quick else SIZES
    report = Report("scalability", {"quick": quick, "sizes": sizes, "best_of": BEST_OF})
    for loop in LOOPS:
        if part not in loop.name:
            continue
        tried = sizes[:2] if loop.why else sizes  # quadratic loops would take hours at the largest size
        costs = {size: _cost_us(loop, size) for size in tried}
        growth = costs[tried[-1]] / costs[tried[0]]
        cells = {f"µs at {size:,}": costs.get(size, nan) for size in sizes}
        report.rows.append({"loop": loop.name, **cells, "growth": growth, "why": loop.why})
    return report


def _cost_us(loop: Loop, size: int) -> float:
    """Return the microseconds per item, as the minimum of several tries."""
    best, spent, tries = float("inf"), 0.0, 0
    gc.collect()
    gc.freeze()  # as in a run, garbage collection skips what already exists
    while tries < BEST_OF or spent < LEAST_S:
        with TemporaryDirectory() as folder:
            run = loop.prepare(size, Path(folder))
            started = time.process_time()
            items = run()
            elapsed = time.process_time() - started
        best, spent, tries = min(best, elapsed / items), spent + elapsed, tries + 1
    gc.unfreeze()
    return best * 1e6
