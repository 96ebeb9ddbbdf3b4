"""The batches in which a trial's reports take the route of `ripieno.log_metrics`, to the run's folder and MLflow."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from math import inf, isfinite

from ripieno._shared.run_logging.log_functions import METRICS_PER_RECORD
from ripieno._shared.run_logging.scope import Destination

BATCH_S = 2.0
MAX_STEP = 1 << 62  # MLflow's steps are 64-bit integers


class ReportLog:
    """Logs the reports of one attempt at a trial.

    Args:
        destination: Returns once the run's folder has a record. None discards the reports.

    Attributes:
        due_s: The monotonic time at which `flush` should be called.
    """

    def __init__(self, destination: Destination | None, trial: int) -> None:
        self._destination = destination
        self._fields = {"child": f"trial-{trial}", "attempt": time.time_ns()}
        self._points: list[tuple[str, float, int, int]] = []
        self._reports = 0
        self.due_s = inf

    def add(self, metrics: Mapping[str, float], step: float) -> None:
        if self._destination is None or not metrics:
            return
        now_ms = time.time_ns() // 1_000_000
        self._points += [(name, value, now_ms, min(round(step), MAX_STEP)) for name, value in metrics.items()]
        self._reports += 1
        self.due_s = min(self.due_s, time.monotonic() + BATCH_S)

    def omit_result(self, metrics: Mapping[str, float]) -> None:
        """Drop an only report that equals the trial's result, which MLflow gets anyway. Short trials then send none."""
        if self._reports == 1 and all(isfinite(value) and metrics[name] == value for name, value, _, _ in self._points):
            self._points = []

    def take_line(self) -> bytes:
        """Return a small batch as a line of JSON for a result to carry, which saves a round trip. Flush a large one."""
        line = b""
        if 0 < len(self._points) <= METRICS_PER_RECORD:
            line = json.dumps({**self._fields, "points": self._points}).encode() + b"\n"
            self._points = []
        self.flush()
        return line

    def flush(self) -> None:
        for start in range(0, len(self._points), METRICS_PER_RECORD):
            assert self._destination is not None
            self._destination({**self._fields, "points": self._points[start : start + METRICS_PER_RECORD]}, None)
        self._points = []
        self.due_s = inf
