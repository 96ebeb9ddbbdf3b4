"""The use of a run's hosts and GPUs, as a number of metrics that does not grow with the workers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import fmean

from ripieno.cluster.host_usage import HostUsage

IDLE_PERCENT = 1.0
"""A GPU that is busy for less of the time counts as idle."""

MEGABYTE = 1e6


class WorkerUsage:
    """Receives a launcher's samples, on the launcher's thread.

    Attributes:
        idle_gpu_s: The GPU-seconds so far that were reserved, and measured to be idle.
        log_metrics: Called with the metrics of each round of samples.
    """

    def __init__(self) -> None:
        self.idle_gpu_s = 0.0
        self.log_metrics: Callable[[Mapping[str, float]], None] = lambda metrics: None

    def record(self, samples: Sequence[HostUsage], covered_s: float) -> None:
        idle_gpus = sum(host.gpu_share for host in samples for gpu in host.gpus if gpu.busy_percent < IDLE_PERCENT)
        self.idle_gpu_s += idle_gpus * covered_s
        self.log_metrics(summarize_usage(samples))


def summarize_usage(samples: Sequence[HostUsage]) -> dict[str, float]:
    """Return the minimum, mean and maximum of each quantity. A host or GPU that workers share counts once."""
    hosts = {host.host: host for host in samples}.values()
    gpus = {(host.host, gpu.id): gpu for host in samples for gpu in host.gpus}.values()
    quantities = {
        "cpu_utilization_percentage": [host.cpu_percent for host in hosts if host.cpu_percent is not None],
        "memory_usage_megabytes": [host.memory_bytes / MEGABYTE for host in hosts],
        "memory_usage_percentage": [host.memory_percent for host in hosts],
        "gpu_utilization_percentage": [gpu.busy_percent for gpu in gpus],
        "gpu_memory_usage_megabytes": [gpu.memory_bytes / MEGABYTE for gpu in gpus],
        "gpu_memory_usage_percentage": [gpu.memory_percent for gpu in gpus],
    }
    metrics = {}
    for name, values in quantities.items():
        if values:
            metrics[f"workers/{name}_min"] = float(min(values))
            metrics[f"workers/{name}_mean"] = fmean(values)
            metrics[f"workers/{name}_max"] = float(max(values))
    return metrics
