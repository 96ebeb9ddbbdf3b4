"""`--part checkpoints`: eight Tune trials that each save 200 MB ten times and keep one, on Ray Tune and on Ripieno.

The trials do nothing else. Ray Tune never waits for the disk. Ripieno does so once a trial has run for 30 s, which
these trials usually do not reach.

`whole, s` covers the process, and `trials, s` the time from the first trial's start to the last report. `checkpoints
per trial` is the highest sample. `peak, MB` is the resident memory of the script's process, which is Ripieno's engine.
Each case runs once, and the first has no checkpoints.
"""

from __future__ import annotations

import os
from math import nan
from pathlib import Path

from benchmarks.harness import Report
from benchmarks.search_throughput.checkpoint_program import SAVES, TRIALS, WORKERS
from benchmarks.search_throughput.function_objective import run_program
from benchmarks.search_throughput.tune_script import LIBRARIES, OURS, TUNE

PROGRAM = Path(__file__).with_name("checkpoint_program.py")
COLUMNS = ("whole, s", "trials, s", "checkpoints per trial", "peak, MB")


def measure_checkpoints(*, quick: bool) -> Report:
    settings = {"quick": quick, "part": "checkpoints", "workers": WORKERS, "trials": TRIALS, "saves": SAVES}
    report = Report("search_throughput", settings)
    size = 10 if quick else 200
    for system, megabytes in ((OURS, 0), (OURS, size), (TUNE, size)):
        os.sync()  # no case pays for the writes of another
        run = run_program(PROGRAM, LIBRARIES[system], megabytes)
        metrics = {name: run.get(name, nan) for name in COLUMNS}
        report.rows.append({"system": system, "checkpoint, MB": megabytes, **metrics, "why": run.get("why", "")})
    return report
