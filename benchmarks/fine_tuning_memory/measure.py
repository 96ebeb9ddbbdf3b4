"""Peak memory of `ripieno run` with one worker and default settings, from the dry run to the export to MLflow."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks.fine_tuning_memory.memory_sampler import sample_memory
from benchmarks.fine_tuning_memory.plain_loop import BATCH, CHECKPOINT, LEARNING_RATE, MAX_LENGTH
from benchmarks.harness import Report
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path

PACKAGE = "benchmarks.fine_tuning_memory"


def measure(*, quick: bool) -> Report:
    steps, trials = (20, 1) if quick else (80, 3)
    settings = {"model": CHECKPOINT, "batch_size": BATCH, "tokens": MAX_LENGTH, "steps": steps, "trials": trials}
    report = Report("fine_tuning_memory", {"quick": quick, **settings})
    ours, plain = (
        sorted((measure_peak(system, steps) for _ in range(trials)), key=Counter.total)[trials // 2]
        for system in ("ripieno", "plain")
    )
    for part, _ in (ours | plain).most_common():
        report.rows.append({"part": part, "ripieno, MB": ours[part] // 10**6, "plain, MB": plain[part] // 10**6})
    report.rows.append({"part": "total", "ripieno, MB": ours.total() // 10**6, "plain, MB": plain.total() // 10**6})
    return report


def measure_peak(system: str, steps: int) -> Counter[str]:
    """Return the bytes of each part at the moment when their sum was largest."""
    with tempfile.TemporaryDirectory() as folder:
        spec, state = Path(folder, "spec.json"), Path(folder, "runs")
        train = {"workers": 1, "batch_size": BATCH, "epochs": 1, "optimizer": {"name": "adamw", "lr": LEARNING_RATE}}
        spec.write_text(json.dumps({"task": f"{PACKAGE}.task:Lines", "state": str(state), "train": train}))
        ours = ["ripieno", "run", str(spec), "--name", "memory"]
        command = [sys.executable, "-m", *(ours if system == "ripieno" else [f"{PACKAGE}.plain_loop", folder])]
        samples = sample_memory(command, {**os.environ, "STEPS": str(steps)}, get_shared_memory_path(state / "memory"))
        return max(samples, key=Counter.total)
