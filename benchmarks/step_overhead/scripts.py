"""The part `scripts`: the DDP loop with `BackupWorkers` in place of DDP, with the quorum "full" and no engine."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

from safetensors.torch import load_file

from benchmarks.harness import Report
from benchmarks.step_overhead.ddp import Ddp
from benchmarks.step_overhead.task import BATCH_SIZE, WARM_UP
from ripieno.cluster.forkserver import ForkServer

SIZES = ("1M", "10M")
SIDES = ("compute", "ddp", "voting", "script")


def measure_scripts(
    report: Report, processes: int, steps: Mapping[str, int], repetitions: int, server: ForkServer
) -> None:
    """Add a row for each size."""
    report.rows += [_compare(size, processes, steps[size], repetitions, server) for size in SIZES]


def _compare(size: str, processes: int, steps: int, repetitions: int, server: ForkServer) -> dict[str, Any]:
    samples = processes * BATCH_SIZE * (steps + WARM_UP) * repetitions
    windows_ms: list[dict[str, float]] = []
    shuffled = random.Random(processes)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with (
            Ddp(folder, size, processes, samples, server) as ddp,
            Ddp(folder, size, processes, samples, server) as bare,
            Ddp(folder, size, processes, samples, server, is_script=True) as script,
        ):
            ddp.window("compute", WARM_UP)
            runs = {"compute": (ddp, "compute"), "ddp": (ddp, "ddp"), "script": (script, "ddp")}
            runs["voting"] = bare, "voting"
            for _ in range(repetitions):
                order = shuffled.sample(SIDES, len(SIDES))
                windows_ms.append({side: 1e3 * runs[side][0].window(runs[side][1], steps) for side in order})
            ddp.save(folder / "ddp.safetensors")
            script.save(folder / "script.safetensors")
        expected = load_file(folder / "ddp.safetensors")
        actual = load_file(folder / "script.safetensors")
    ratios = [(ms["script"] - ms["compute"]) / (ms["ddp"] - ms["compute"]) for ms in windows_ms]
    return {
        "parameters": size,
        "processes": processes,
        "compute, ms": median(ms["compute"] for ms in windows_ms),
        "script, ms": median(ms["script"] - ms["compute"] for ms in windows_ms),
        "DDP, ms": median(ms["ddp"] - ms["compute"] for ms in windows_ms),
        "bare, ms": median(ms["voting"] - ms["compute"] for ms in windows_ms),
        "script / bare": median((ms["script"] - ms["compute"]) / (ms["voting"] - ms["compute"]) for ms in windows_ms),
        "script / DDP": median(ratios),
        "script / DDP, range": f"{min(ratios):.2f} to {max(ratios):.2f}",
        "difference of models": max(
            float((actual[key] - value).norm() / value.norm()) for key, value in expected.items()
        ),
    }
