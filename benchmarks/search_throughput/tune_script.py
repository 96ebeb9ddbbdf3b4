"""`--part tune`: one Tune script with reused actors and equal numbers of trials, on Ray Tune and on Ripieno.

Each run is a new process in a new folder, so Ripieno also creates its MLflow database. The systems take turns, and a
row has the medians of three runs. `whole, s` covers the process from start to exit. A rate covers the time from the
start of the first trial to the end of the last, on the trials' own clocks. `peak, MiB` is the highest resident memory
of the script's process in any run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import nan
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import Report, Target
from benchmarks.search_throughput.function_objective import run_program
from benchmarks.search_throughput.tune_program import WORKERS

PROGRAM = Path(__file__).with_name("tune_program.py")
OURS, TUNE = "Ripieno", "Ray Tune"
LIBRARIES = {OURS: "ripieno", TUNE: "ray"}
RATE, WHOLE, PEAK = "trials/s", "whole, s", "peak, MiB"
REPEATS = 3


def measure_tune_script(*, quick: bool) -> Report:
    repeats = 1 if quick else REPEATS
    report = Report("search_throughput", {"quick": quick, "part": "tune", "workers": WORKERS, "repeats": repeats})
    for library in () if quick else LIBRARIES.values():  # fills the caches of bytecode, files and fonts
        run_program(PROGRAM, library, 20, 0)
    empty = _measure_in_turn([(system, 200 if quick else 1_000) for system in LIBRARIES], 0, repeats)
    long = _measure_in_turn([(system, WORKERS if quick else 2 * WORKERS) for system in LIBRARIES], 10, repeats)
    sizes = (100, 1_000) if quick else (2_000, 20_000)
    small, large = _measure_in_turn([(OURS, trials) for trials in sizes], 0, repeats)
    report.rows = [*empty, *long, small, large]
    report.targets = [
        *_compare(empty, rate=10, whole=0.35),
        *_compare(long, rate=1, whole=1),
        Target(f"start to exit, {sizes[1]:,} / {sizes[0]:,} trials", large[WHOLE] / small[WHOLE], 12, "lower"),
        Target(f"peak memory of the script, MiB, {sizes[1]:,} trials", large[PEAK], 1024, "lower"),
    ]
    return report


def _measure_in_turn(cases: Sequence[tuple[str, int]], trial_s: int, repeats: int) -> list[dict[str, Any]]:
    """Return a row for each (system, trials). Every other repeat has the reverse order."""
    runs: dict[tuple[str, int], list[Mapping[str, Any]]] = {case: [] for case in cases}
    for repeat in range(repeats):
        for system, trials in reversed(cases) if repeat % 2 else cases:
            runs[system, trials].append(run_program(PROGRAM, LIBRARIES[system], trials, trial_s))
    return [
        {"system": system, "trial, s": trial_s, "trials": trials, **_summarize(runs[system, trials])}
        for system, trials in cases
    ]


def _summarize(runs: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    why = next((run["why"] for run in runs if "why" in run), "")
    values = {name: [nan] if why else [run[name] for run in runs] for name in (RATE, WHOLE, PEAK)}
    return {
        RATE: median(values[RATE]),
        WHOLE: median(values[WHOLE]),
        "fastest, s": min(values[WHOLE]),
        "slowest, s": max(values[WHOLE]),
        PEAK: max(values[PEAK]),
        "why": why,
    }


def _compare(rows: Sequence[Mapping[str, Any]], *, rate: float, whole: float) -> Iterator[Target]:
    ours, tune = rows
    case = f"trials of {ours['trial, s']} s"
    yield Target(f"trials/s over {TUNE}, {case}", ours[RATE] / tune[RATE], rate, "higher")
    yield Target(f"start to exit over {TUNE}, {ours['trials']:,} {case}", ours[WHOLE] / tune[WHOLE], whole, "lower")
