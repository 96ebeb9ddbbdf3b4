"""`--part tune`: one Tune script with reused actors and equal numbers of trials, on Ray Tune and on Ripieno.

Each run is a new process in a new folder, so Ripieno also creates its MLflow database. The systems take turns, and a
row has the medians of three runs. `whole, s` covers the process from start to exit. A rate covers the time from the
start of the first trial to the end of the last, on the trials' own clocks. `peak, MiB` is the highest resident memory
of the script's process in any run. `--part tune_sizes` runs the script with more trials, on Ripieno alone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import Report, describe_range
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
    report.rows = [*empty, *long]
    return report


def measure_tune_sizes(*, quick: bool) -> Report:
    repeats = 1 if quick else REPEATS
    sizes = (100, 500) if quick else (2_000, 20_000)
    settings = {"quick": quick, "part": "tune_sizes", "workers": WORKERS, "repeats": repeats}
    return Report("search_throughput", settings, _measure_in_turn([(OURS, trials) for trials in sizes], 0, repeats))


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
        **describe_range(WHOLE, values[WHOLE]),
        PEAK: max(values[PEAK]),
        "why": why,
    }
