"""The shared state of one `make gpu` run: the GPU, the selected cases, the deadline and the results."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from math import nan
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.gpu.results import FAILED, NOT_RUN

TOTAL_S = 20 * 60.0
NOTE_CHARS = 300


class Comparison(NamedTuple):
    """A measurement of both sides."""

    ours: float = nan
    plain: float = nan

    @property
    def ratio(self) -> float:
        return self.ours / self.plain if self.plain else nan


NO_COMPARISON = Comparison()


@dataclass
class Session:
    """One call of the benchmark.

    Attributes:
        device: The type of the GPU, such as "cuda".
        patterns: The selected cases, as shell patterns.
        scratch: A temporary folder, for the cases' projects.
    """

    device: str
    gpu_gb: float
    is_tiny: bool
    patterns: list[str]
    logs: Path
    scratch: Path
    rows: list[dict[str, Any]] = field(default_factory=list)
    began_s: float = field(default_factory=time.monotonic)
    last_s: float = field(default_factory=lambda: time.monotonic() + TOTAL_S)

    def select(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if any(fnmatchcase(name, pattern) for pattern in self.patterns)]

    def count_places(self, cores: float, host_gb: float) -> int:
        """Return how many cases with these needs the host can run side by side, and at least one."""
        by_cores = len(os.sched_getaffinity(0)) / cores
        by_memory = psutil.virtual_memory().available / 1e9 / host_gb
        return max(1, int(min(by_cores, by_memory)))

    def add_row(
        self,
        part: str,
        case: str,
        result: str,
        note: str,
        *,
        time_ms: Comparison = NO_COMPARISON,
        memory_mb: Comparison = NO_COMPARISON,
    ) -> None:
        """Add a row, and print it at once, so that a call that is cut off has shown what it knew."""
        note = " ".join(note.split())[:NOTE_CHARS]
        self.rows.append(
            {
                "part": part,
                # No goal names a tiny case, so its figures are never judged as the model's.
                "case": f"{case}, tiny" if self.is_tiny and part != "checks" else case,
                "result": result,
                "ms": time_ms.ours,
                "plain, ms": time_ms.plain,
                "time ratio": time_ms.ratio,
                "MB": memory_mb.ours,
                "plain, MB": memory_mb.plain,
                "memory ratio": memory_mb.ratio,
                "note": note,
            }
        )
        compared = {"ms": time_ms, "MB": memory_mb}
        figures = [
            f"{pair.ours:,.2f} / {pair.plain:,.2f} {unit} = {pair.ratio:.3f}"
            for unit, pair in compared.items()
            if pair is not NO_COMPARISON
        ]
        elapsed_s = time.monotonic() - self.began_s
        print(
            f"{elapsed_s:4.0f} s  {self.rows[-1]['case']}: {'; '.join([result, *figures, note])}\n", end="", flush=True
        )

    def add_failure(self, part: str, case: str, error: Exception) -> None:
        result = NOT_RUN if isinstance(error, NoTimeLeft) else FAILED
        self.add_row(part, case, result, str(error) if isinstance(error, CaseFailed) else repr(error))


class CaseFailed(Exception):
    """A case did not give the expected result."""


class NoTimeLeft(CaseFailed):
    """The call's time was spent before the case began."""
