"""Steps per second of `ripieno run` and of a plain loop, with the same `num_workers` and `prefetch_factor`.

Each is a whole process, timed from its task's `loss` after a few steps of warm-up. The order is shuffled in each trial.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from statistics import median

from benchmarks.data_loading.task import BATCH, WARM_UP
from benchmarks.harness import Report

ROOT = Path(__file__).parents[2]
CASES = (  # what takes the time, the step's seconds, num_workers
    ("decoding on the CPU, steps wait as for a GPU", 0.1, 2),
    ("reads wait as for a network, steps on the CPU", 0.1, 2),
    ("decoding on the CPU, steps wait as for a GPU", 0.1, 1),
    ("decoding on the CPU, steps wait as for a GPU", 0.02, 2),
    ("decoding on the CPU, steps wait as for a GPU", 0.1, 0),
)


def measure(*, quick: bool) -> Report:
    timed_s, trials = (3.0 if quick else 5.0), 3
    report = Report("data_loading", {"quick": quick, "timed_s": timed_s, "trials": trials, "batch_size": BATCH})
    order = random.Random(0)
    for case, step_s, num_workers in CASES[:2] if quick else CASES:
        steps = WARM_UP + round(timed_s / step_s)
        variables = {"STEP_S": str(step_s), "STEPS": str(steps), "READS_ON_CPU": "1" * case.startswith("decoding")}
        rates: dict[str, list[float]] = {"ripieno": [], "plain": []}
        for _ in range(trials):
            for system in order.sample(list(rates), len(rates)):
                rates[system].append(_time_steps(system, num_workers, variables))
        ratio = median(ours / plain for ours, plain in zip(rates["ripieno"], rates["plain"], strict=True))
        medians = {f"{system}, steps/s": median(values) for system, values in rates.items()}
        report.rows.append({"case": case, "step, ms": round(step_s * 1000), "num_workers": num_workers, **medians})
        report.rows[-1]["ratio"] = ratio
    return report


def _time_steps(system: str, num_workers: int, variables: Mapping[str, str]) -> float:
    with tempfile.TemporaryDirectory() as folder:
        times, spec = Path(folder) / "times", Path(folder) / "spec.json"
        train = {"workers": 1, "batch_size": BATCH, "epochs": 1, "optimizer": {"name": "sgd", "lr": 0.01}}
        settings = {"train": train, "loader": {"num_workers": num_workers}, "tracking": {"enabled": False}}
        spec.write_text(json.dumps({"task": "benchmarks.data_loading.task:SlowSteps", "state": folder, **settings}))
        command = ["ripieno", "run", spec] if system == "ripieno" else ["benchmarks.data_loading.task", num_workers]
        environment = {**os.environ, **variables, "STEP_TIMES": str(times)}
        subprocess.run(
            [sys.executable, "-m", *map(str, command)], cwd=ROOT, env=environment, check=True, capture_output=True
        )
        started = [float(line) for line in times.read_text().split()][WARM_UP - int(variables["STEPS"]) :]
    return (len(started) - 1) / (started[-1] - started[0])
