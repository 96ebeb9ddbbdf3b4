"""Search overhead: trials per second with no-op trials, against Ray Tune and Optuna.

Ripieno runs with journal and tracking on, in a project whose MLflow database already exists. Wall-clock times are
unreliable on a busy machine, so `engine, µs per trial` is CPU time scaled to the reference machine.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import cache, partial
from math import nan
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

from benchmarks.harness import REFERENCE_LOOPS_PER_S, Report, loops_per_s
from benchmarks.search_throughput.checkpoints import measure_checkpoints
from benchmarks.search_throughput.function_objective import measure_function
from benchmarks.search_throughput.ripieno_search import time_search
from benchmarks.search_throughput.tune_script import measure_tune_script, measure_tune_sizes

WORKERS = 4
SLOTS = 8
PARTS = {
    "function": measure_function,
    "tune": measure_tune_script,
    "tune_sizes": measure_tune_sizes,
    "checkpoints": measure_checkpoints,
}
SIZES = (100, 1_000, 10_000)
WITHIN_S = 900.0
PEER = Path(__file__).with_name("baseline_program.py")

Row: TypeAlias = dict[str, Any]
Measure: TypeAlias = Callable[[int], Row]
"""Measures a search with the given number of trials."""


@cache
def _project() -> TemporaryDirectory[str]:
    """Return the project folder shared by all searches. It is removed when this process exits."""
    folder = TemporaryDirectory()
    time_search(Path(folder.name, "runs"), "random", SLOTS, WORKERS, 1)
    return folder


def _measure_ripieno(method: str, slots: int, trials: int) -> Row:
    timing = time_search(Path(_project().name, "runs"), method, trials, WORKERS, slots)
    speed = loops_per_s(clock=time.process_time) / REFERENCE_LOOPS_PER_S
    return {
        "trials/s": trials / timing.search_s,
        "engine, µs per trial": timing.engine_s / trials * speed * 1e6,
        "recorded after, s": timing.after_s,
    }


def _measure_baseline(peer: str, sampler: str, trials: int) -> Row:
    with TemporaryDirectory() as folder:
        command = [sys.executable, str(PEER), peer, sampler, str(trials), folder]
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=WITHIN_S)
            seconds = float(done.stdout.split()[-1])
        except (subprocess.SubprocessError, IndexError, ValueError) as error:
            return {"trials/s": nan, "why": f"the run failed: {error}"}
    return {"trials/s": trials / seconds}


SYSTEMS: Mapping[tuple[str, str, int], tuple[Measure, int]] = {
    **{
        (system, method, slots): (partial(_measure_ripieno, method, slots), SIZES[-1])
        for method in ("random", "asha", "tpe")
        for system, slots in (("Ripieno", 1), ("Ripieno", SLOTS))
    },
    ("Ray Tune", "random", 1): (partial(_measure_baseline, "ray_tune", "random"), SIZES[0]),
    ("Optuna, SQLite", "random", 1): (partial(_measure_baseline, "optuna_sqlite", "random"), SIZES[1]),
    ("Optuna, SQLite", "tpe", 1): (partial(_measure_baseline, "optuna_sqlite", "tpe"), SIZES[0]),
    ("Optuna, in memory", "random", 1): (partial(_measure_baseline, "optuna_memory", "random"), SIZES[-1]),
    ("Optuna, in memory", "tpe", 1): (partial(_measure_baseline, "optuna_memory", "tpe"), SIZES[1]),
}
"""The measuring function and the maximum number of trials, by (system, method, trials per worker at a time)."""


def measure(*, quick: bool, part: str = "") -> Report:
    """Measure the systems whose name or method contains `part`, or one of the `PARTS`."""
    if part in PARTS:
        return PARTS[part](quick=quick)
    sizes = SIZES[:2] if quick else SIZES
    report = Report("search_throughput", {"quick": quick, "sizes": sizes, "workers": WORKERS})
    selected = [
        (key, size)
        for key, (_, limit) in SYSTEMS.items()
        for size in sizes
        if size <= limit and part in f"{key[0]} {key[1]}"
    ]
    found = {(key, size): SYSTEMS[key][0](size) for key, size in random.Random(0).sample(selected, len(selected))}
    for (system, method, slots), size in selected:
        row = {"system": system, "method": method, "slots": slots, "trials": size}
        empty = {"trials/s": nan, "engine, µs per trial": nan, "recorded after, s": nan, "why": ""}
        report.rows.append({**row, **empty, **found[(system, method, slots), size]})
    return report
