"""`--part tune`: one Tune script with reused actors and equal numbers of trials, on Ray Tune and on Ripieno.

Each case runs once, in a new process. A rate covers the time from the start of the first trial to the end of the last,
on the trials' own clocks, and `whole, s` the entire process.
"""

from __future__ import annotations

from math import nan
from pathlib import Path

from benchmarks.harness import Report, Target
from benchmarks.search_throughput.function_objective import run_program
from benchmarks.search_throughput.tune_program import WORKERS

PROGRAM = Path(__file__).with_name("tune_program.py")
LIBRARIES = {"Ripieno": "ripieno", "Ray Tune": "ray"}


def measure_tune_script(*, quick: bool) -> Report:
    report = Report("search_throughput", {"quick": quick, "part": "tune", "workers": WORKERS})
    for trial_s, trials, factor in ((0, 200 if quick else 1_000, 10), (10, WORKERS if quick else 2 * WORKERS, 1)):
        rates = {}
        for system, library in LIBRARIES.items():
            run = run_program(PROGRAM, library, trials, trial_s)
            metrics = {name: run.get(name, nan) for name in ("trials/s", "whole, s")}
            case = {"system": system, "trial, s": trial_s, "trials": trials}
            report.rows.append({**case, **metrics, "why": run.get("why", "")})
            rates[system] = metrics["trials/s"]
        ratio = rates["Ripieno"] / rates["Ray Tune"]
        report.targets.append(Target(f"trials/s over Ray Tune, trials of {trial_s} s", ratio, factor, "higher"))
    return report
