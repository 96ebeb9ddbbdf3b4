"""`--part function`: trials per second with an objective function that does no work, against Ray Tune and Optuna.

Each case runs once, in a new process. Ripieno runs through `ripieno.search` with its defaults: on Ray, with the journal
and MLflow on. Isolated trials are compared with Ray Tune's default, a new actor for each. Reused processes are compared
with reused actors, in the faster of Tune's two APIs. A rate covers the time from the start of the first trial to the
end of the last, and `whole, s` the entire process.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping
from math import nan
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import Report
from benchmarks.search_throughput.function_program import STEPS, WORKERS

PROGRAM = Path(__file__).with_name("function_program.py")
METHODS = ("random", "asha")
WITHIN_S = 1200.0
ISOLATED, TUNE_ISOLATED, OURS = "Ripieno, isolated", "Ray Tune, isolated", "Ripieno, reuse"
TUNE_FUNCTION, TUNE_CLASS, OPTUNA = "Ray Tune, reuse, function", "Ray Tune, reuse, class", "Optuna, SQLite"
COLUMNS = ("trials/s", "steps per trial", "last / first third", "whole, s")


def measure_function(*, quick: bool) -> Report:
    sizes = {OURS: (10_000,), TUNE_CLASS: (100,), OPTUNA: (200,)}
    full_sizes = {OURS: (10_000, 100_000), TUNE_FUNCTION: (200,), TUNE_CLASS: (200,), OPTUNA: (1_000,)}
    sizes = {ISOLATED: (1_000,), TUNE_ISOLATED: (4,), **sizes}
    full_sizes = {ISOLATED: (10_000,), TUNE_ISOLATED: (20,), **full_sizes}
    cases = [
        (system, method, trials)
        for method in METHODS
        for system, counts in (sizes if quick else full_sizes).items()
        for trials in counts
    ]
    report = Report("search_throughput", {"quick": quick, "part": "function", "workers": WORKERS, "steps": STEPS})
    for system, method, trials in cases:
        run = run_program(PROGRAM, system, method, trials)
        metrics = {name: run.get(name, nan) for name in COLUMNS}
        report.rows.append({"system": system, "method": method, "trials": trials, **metrics, "why": run.get("why", "")})
    return report


def run_program(program: Path, *arguments: object) -> Mapping[str, Any]:
    # Without cached bytecode, every process would compile its libraries again.
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    with TemporaryDirectory() as folder:
        command, started_s = [sys.executable, str(program), *map(str, arguments)], time.monotonic()
        try:
            subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=True, timeout=WITHIN_S)
        except subprocess.SubprocessError as error:
            return {"why": f"the run failed: {error} {str(getattr(error, 'stderr', '') or '')[-300:]}"}
        return {**json.loads(Path(folder, "metrics.json").read_bytes()), "whole, s": time.monotonic() - started_s}
