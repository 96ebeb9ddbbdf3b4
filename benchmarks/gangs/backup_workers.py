"""Time to a target loss when one of three workers is five times slower: backup workers against waiting for all.

Each worker is two real FSDP processes that share this machine's cores. The clock starts at the first result, and the
loss is the mean over the last SMOOTHED applied steps.
"""

from __future__ import annotations

import random
import sys
import tempfile
from collections import deque
from pathlib import Path
from statistics import fmean, median
from typing import Any

from benchmarks.gangs.settings import BATCH, CLIP_NORM
from benchmarks.harness import Report
from ripieno import run
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.runs.state_machine_factory import build_core

WORKERS, SLOWER = 3, 5
MODEL = {"width": 64, "layers": 2, "heads": 4}
TARGET_LOSS, SMOOTHED = 3.0, 30
ANSWERS = {"gradients": 1, "10 local steps": 10}
OPTIMIZERS = {"adamw": {"name": "adamw", "lr": 0.002}, "sgd": {"name": "sgd", "lr": 0.05, "momentum": 0.9}}
EPOCHS = {"adamw": 0.1, "sgd": 0.15}
FULL = "full"


def measure(*, quick: bool) -> Report:
    """Run the benchmark. `quick` runs only AdamW, once."""
    names, repetitions = (["adamw"], 1) if quick else (list(OPTIMIZERS), 2)
    settings = {"quick": quick, "repetitions": repetitions, "workers": WORKERS, "processes": 2, "slower": SLOWER}
    report = Report("gangs", {**settings, "target_loss": TARGET_LOSS})
    cells = [(name, mode, quorum) for name in names for mode in ANSWERS for quorum in (FULL, "")]
    order = cells * repetitions
    random.Random(0).shuffle(order)
    timings: dict[Any, list[float]] = {cell: [] for cell in cells}
    for cell in order:
        timings[cell].append(_measure_time_to_target(*cell))
        print(f"{' '.join(cell)}: {timings[cell][-1]:.1f} s", file=sys.stderr, flush=True)
    for name, mode, _ in cells[::2]:
        waiting, ours = timings[name, mode, FULL], timings[name, mode, ""]
        ratio = median(waiting) / median(ours)
        report.rows.append(
            {
                "optimizer": name,
                "exchange": mode,
                "waiting for all, s": median(waiting),
                "from": min(waiting),
                "to": max(waiting),
                "backup workers, s": median(ours),
                "ours, from": min(ours),
                "ours, to": max(ours),
                "times faster": ratio,
            }
        )
    return report


def _measure_time_to_target(optimizer: str, mode: str, quorum: str) -> float:
    """Return the seconds to the target loss; NaN if it is never reached."""
    with tempfile.TemporaryDirectory(prefix="gangs-", ignore_cleanup_errors=True) as folder:
        done = run(
            {
                "task": "examples.gpt.task:Bytes",
                "train": {
                    "workers": WORKERS,
                    "trainer": "fsdp",
                    "batch_size": BATCH,
                    "local_steps": ANSWERS[mode],
                    "optimizer": OPTIMIZERS[optimizer],
                    "clip_norm": CLIP_NORM,
                    "epochs": EPOCHS[optimizer],
                    "evaluate_every": {"epochs": 1},
                    "model": MODEL,
                    **({"quorum": quorum} if quorum else {}),
                },
                "resources": {"per_worker": {"cpu": 2}},
                "inject": {"slow": {"worker": WORKERS - 1, "factor": SLOWER}},
                "state": folder,
                "tracking": {"enabled": False},
            }
        )
        return _wait_for_target(Path(folder) / done.run)


def _wait_for_target(folder: Path) -> float:
    run = read_run(folder)
    core, began_s = build_core(run.spec), 0.0
    losses: dict[int, tuple[float, int]] = {}
    latest: deque[float] = deque(maxlen=SMOOTHED)
    for record in run.journal.records():
        for completed in core.handle(record).completed if isinstance(record, EventBatch) else ():
            metrics = completed.result.metrics
            if "loss" in metrics and completed.work.kind in ("gradient", "local_steps"):
                began_s = began_s or completed.result.received_s
                losses[completed.work.id] = metrics["loss"], int(metrics.get("steps", 1))
            elif completed.work.kind == "aggregate":
                for work_id in completed.work.params["gradients"]:  # type: ignore[union-attr]
                    loss, steps = losses[work_id]  # type: ignore[index]
                    latest.extend([loss] * steps)
                if len(latest) == SMOOTHED and fmean(latest) <= TARGET_LOSS:
                    return completed.result.received_s - began_s
    return float("nan")
