"""System metrics of the engine's host, under MLflow's names. Imported by the writer process only."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Protocol

from mlflow.system_metrics.metrics.cpu_monitor import CPUMonitor
from mlflow.system_metrics.metrics.disk_monitor import DiskMonitor
from mlflow.system_metrics.metrics.gpu_monitor import GPUMonitor
from mlflow.system_metrics.metrics.network_monitor import NetworkMonitor

from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.name_sanitizing import SYSTEM


class _Monitor(Protocol):
    def collect_metrics(self) -> None: ...
    def aggregate_metrics(self) -> dict[str, float]: ...
    def clear_metrics(self) -> None: ...


class SystemMonitor:
    """A sampler of CPU, memory, disk, network and NVIDIA GPU usage. Cost: 1 ms per sample."""

    def __init__(self, zero_ms: int) -> None:
        """Start sampling. Steps are seconds since the Unix time `zero_ms`."""
        self._zero_ms = zero_ms
        self._monitors: list[_Monitor] = [CPUMonitor(), DiskMonitor(), NetworkMonitor()]
        with contextlib.suppress(ImportError, RuntimeError):  # no driver, or no GPU
            self._monitors.append(GPUMonitor())
        self._monitors[0].collect_metrics()  # discard the first CPU sample, which covers an unknown interval
        self._monitors[0].clear_metrics()

    def points(self) -> Iterator[Point]:
        """Yield the current values. CPU usage is the mean since the previous call."""
        now_ms = round(time.time() * 1000)
        for monitor in self._monitors:
            monitor.collect_metrics()
            for name, value in monitor.aggregate_metrics().items():
                yield Point(SYSTEM + name, float(value), now_ms, (now_ms - self._zero_ms) // 1000)
            monitor.clear_metrics()
