"""Shared benchmark code: the report, the machine description, and a fixed Python loop for normalizing speeds."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import nan
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from ripieno.orchestrator.engine.journal.code_version import hash_sources

FILE_WIDTH = 200  # line width when the output is not a terminal
REFERENCE_LOOPS_PER_S = 2_330.0
"""`loops_per_s` on the idle reference machine (2 cores, AMD EPYC)."""

COMMIT_VARIABLE = "BENCHMARK_COMMIT"
"""Names the commit of a copy that has no history."""

PRODUCT = tuple(f"{package}/**/*.py" for package in ("cluster", "orchestrator", "protos", "trainers"))


@dataclass(slots=True)
class Report:
    """The measurements of one call.

    The JSON includes the commit and a hash of the measured code, which reveals uncommitted changes.
    """

    benchmark: str
    settings: Mapping[str, Any]
    rows: list[dict[str, Any]] = field(default_factory=list)

    def as_json(self) -> dict[str, Any]:
        return {
            "benchmark": self.benchmark,
            "commit": _commit(),
            "code": hash_sources((*PRODUCT, f"../benchmarks/{self.benchmark}/**/*.py")),
            "machine": machine(),
            "settings": dict(self.settings),
            "rows": [_without_nan(row) for row in self.rows],
        }

    def write(self, file: Path) -> None:
        file.write_text(json.dumps(self.as_json(), indent=2) + "\n", encoding="utf-8")

    def show(self) -> None:
        console = Console()
        if not console.is_terminal:
            console.width = FILE_WIDTH
        for columns in dict.fromkeys(tuple(row) for row in self.rows):
            table = Table(box=None, header_style="bold")
            for column in columns:
                table.add_column(column, justify="right")
            for row in self.rows:
                if tuple(row) == columns:
                    table.add_row(*(Text(_format(row[column])) for column in columns))
            console.print(table, "")


def describe_range(name: str, values: Sequence[float]) -> dict[str, float]:
    """Return the columns of a repeated measurement: its median, minimum and maximum. Without values, they are NaN."""
    samples = values or [nan]
    return {name: median(samples), f"{name}: from": min(samples), f"{name}: to": max(samples)}


def machine() -> dict[str, Any]:
    """Describe the usable cores, the CPU and the GPU, if any."""
    info = Path("/proc/cpuinfo")
    names = [line.partition(":")[2].strip() for line in info.read_text().splitlines() if line.startswith("model name")]
    return {
        "cores": len(os.sched_getaffinity(0)),
        "cpu": names[0] if names else platform.processor(),
        "gpu": _gpu(),
        "python": platform.python_version(),
    }


def loops_per_s(repetitions: int = 5, clock: Callable[[], float] = time.perf_counter) -> float:
    """Measure how often per second this interpreter runs a fixed Python loop; best of `repetitions`."""
    best = 0.0
    for _ in range(repetitions):
        started = clock()
        for _ in range(100):
            _fixed_loop()
        best = max(best, 100 / (clock() - started))
    return best


def _fixed_loop() -> int:
    counts: dict[int, int] = {}
    for number in range(5_000):
        key = number * 2_654_435_761 % 1_021
        counts[key] = counts.get(key, 0) + 1
    return len(tuple((key, count) for key, count in counts.items() if count > 1))


def _without_nan(row: Mapping[str, Any]) -> dict[str, Any]:
    """Replace NaN by None, for JSON."""
    return {name: None if value != value else value for name, value in row.items()}


def _format(value: object) -> str:
    if value != value:
        return "–"
    if isinstance(value, float):
        return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3g}"
    return f"{value:,}" if isinstance(value, int) else str(value)


def _commit() -> str:
    if COMMIT_VARIABLE in os.environ or not shutil.which("git"):
        return os.environ.get(COMMIT_VARIABLE, "")
    git = subprocess.run(["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False)
    return git.stdout.strip()


def _gpu() -> str | None:
    import torch

    device = torch.accelerator.current_accelerator(check_available=True)
    return None if device is None else str(torch.get_device_module(device).get_device_name())
