"""Ripieno on one GPU: checks of what it does, and its speed beside plain PyTorch. README.md has the method."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping
from fnmatch import filter as filter_names
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import torch

from benchmarks.gpu.adapter import measure_adapter
from benchmarks.gpu.product_checks import CHECKS, run_checks
from benchmarks.gpu.results import REAL_DEVICES
from benchmarks.gpu.session import Session
from benchmarks.gpu.steady_speed import measure_steady_speed
from benchmarks.gpu.workloads import ADAPTER, ROUNDS, STEPS
from benchmarks.harness import Report, machine

PARTS: Mapping[str, tuple[Collection[str], Callable[[Session], None]]] = {
    "checks": (CHECKS, run_checks),
    "steps": (STEPS, partial(measure_steady_speed, "steps", STEPS)),
    "rounds": (ROUNDS, partial(measure_steady_speed, "rounds", ROUNDS)),
    "adapter": (ADAPTER, measure_adapter),
}


def measure(quick: bool, part: str = "", cases: str = "*", logs: Path | None = None) -> Report:
    """Run the cases that match one of the comma-separated patterns, in the comma-separated parts."""
    parts = part.split(",") if part else list(PARTS)
    if unknown := set(parts) - PARTS.keys():
        sys.exit(f"gpu has no part {min(unknown)}; choose from {', '.join(PARTS)}")
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None:
        sys.exit(f"PyTorch {torch.__version__} finds no GPU, so nothing was run; `ripieno doctor` says why")
    if device.type not in REAL_DEVICES and not quick:
        sys.exit(f"the device {device.type} is not a GPU whose speed counts; pass --quick for the tiny size")
    gpu_gb = torch.get_device_module(device).get_device_properties(0).total_memory / 1e9
    logs = (logs or Path(mkdtemp(prefix="ripieno-gpu-logs-"))).resolve()
    logs.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix="gpu-") as scratch:
        session = Session(device.type, gpu_gb, quick, cases.split(","), logs, Path(scratch))
        names = [name for chosen in parts for name in PARTS[chosen][0]]
        if unmatched := [pattern for pattern in session.patterns if not filter_names(names, pattern)]:
            sys.exit(f"no case matches {unmatched[0]}; choose from {', '.join(names)}")
        print(
            f"{machine()['gpu']} ({device.type}, {gpu_gb:.0f} GB), PyTorch {torch.__version__}. Logs: {logs}",
            flush=True,
        )
        for chosen in parts:
            PARTS[chosen][1](session)
    settings = {"device": device.type, "size": "tiny" if quick else "full", "torch": str(torch.__version__)}
    order = [*names, *(f"{name}, tiny" for name in names)]
    return Report("gpu", settings, sorted(session.rows, key=lambda row: order.index(row["case"]) % len(names)))
