"""Samples of a host's CPU and memory use, and of the GPUs that this process may see."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

import psutil

from ripieno._shared.machine_size import measure_machine
from ripieno.cluster.gpu_visibility import read_visible_gpus


class GpuUsage(NamedTuple):
    """One GPU, by its entry in CUDA_VISIBLE_DEVICES. `busy_percent` is the share of the time in which a kernel ran."""

    id: str
    busy_percent: float
    memory_bytes: int
    memory_percent: float


class HostUsage(NamedTuple):
    """A sample of one host.

    Attributes:
        cpu_percent: The mean since the previous sample in this process, or None in the first.
        gpu_share: The part of each GPU that the sampled worker has reserved.
    """

    host: str
    cpu_percent: float | None
    memory_bytes: int
    memory_percent: float
    gpus: Sequence[GpuUsage] = ()
    gpu_share: float = 0.0


class HostSampler:
    """Use it from one thread, because psutil measures CPU use between one thread's calls."""

    def __init__(self) -> None:
        self._has_sampled = False

    def sample(self, reserved_gpus: float) -> HostUsage:
        cpu_percent = psutil.cpu_percent()
        machine = measure_machine()
        is_first = not self._has_sampled
        self._has_sampled = True
        return HostUsage(
            socket.gethostname(),
            None if is_first else cpu_percent,
            machine.used_bytes,
            round(100 * machine.used_bytes / machine.memory_bytes, 1),
            _sample_gpus() if reserved_gpus else (),
            min(1.0, reserved_gpus),
        )


def _sample_gpus() -> Sequence[GpuUsage]:
    """Sample the visible GPUs. One that NVML cannot read, such as a MIG instance, is left out."""
    if (nvml := load_nvml()) is None:
        return ()
    samples = []
    for gpu in read_visible_gpus() or ():
        with suppress(nvml.NVMLError):
            handle = find_gpu_handle(nvml, gpu)
            busy_percent = nvml.nvmlDeviceGetUtilizationRates(handle).gpu
            used_bytes, total_bytes = _read_gpu_memory(nvml, handle)
            samples.append(GpuUsage(gpu, busy_percent, used_bytes, 100 * used_bytes / max(1, total_bytes)))
    return samples


def _read_gpu_memory(nvml: Any, handle: Any) -> tuple[int, int]:
    """Return the used and the total bytes. A GPU without such figures, as in DGX Spark, uses the host's memory."""
    with suppress(nvml.NVMLError):
        memory = nvml.nvmlDeviceGetMemoryInfo(handle)
        return memory.used, memory.total
    machine = measure_machine()
    return machine.used_bytes, machine.memory_bytes


def find_gpu_handle(nvml: Any, gpu: str) -> Any:
    """Return NVML's handle for an index or a UUID. Raises NVMLError."""
    return nvml.nvmlDeviceGetHandleByIndex(int(gpu)) if gpu.isdecimal() else nvml.nvmlDeviceGetHandleByUUID(gpu)


@cache
def load_nvml() -> Any:
    """Return NVIDIA's bindings, or None without them or without a driver."""
    with suppress(ImportError):
        import pynvml

        with suppress(pynvml.NVMLError):
            pynvml.nvmlInit()
            return pynvml
    return None
