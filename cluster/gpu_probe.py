"""The built-in probe of a node's GPUs: whether they compute, and whether a foreign process fills their memory."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from importlib.metadata import entry_points
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple, TypeAlias

from ripieno.cluster.check_processes import CheckResult, run_check
from ripieno.cluster.child_process_entry_points import make_python_command
from ripieno.cluster.device_errors import is_out_of_memory
from ripieno.cluster.gpu_count_and_ip import count_installed_gpus
from ripieno.cluster.gpu_visibility import make_gpu_variables
from ripieno.cluster.host_usage import find_gpu_handle, load_nvml

PROGRAM = "ripieno.trainers.device_probe"
PROBE_S = 90.0
"""Time limit of the program. It covers importing PyTorch from a slow file system."""

NVML_S = 5.0
"""Time limit of a query of the driver."""

RELEASE_S = 3.0
"""Time in which a process that is exiting gives its GPU memory back."""

MEMORY_S = RELEASE_S + 2 * NVML_S
"""Time within which the occupied GPUs are known."""

OCCUPIED_SHARE = 0.75
"""A GPU is occupied if foreign processes use this much of its memory."""

INCONCLUSIVE = ("busy or unavailable", "cublasCreate", "hipblasCreate")
"""The errors for a second context in exclusive compute mode, and for a context that leaves BLAS no memory."""

CONTEXT_FILES = (b"/dev/nvidia", b"libdxcore.so")
"""Files that a process with a CUDA context has mapped, on Linux and in WSL."""

HOST_PID_NAMESPACE = "pid:[4026531836]"  # a constant of Linux


ListOwn: TypeAlias = Callable[[], Iterable[int]]
"""Returns the IDs of the processes that are not foreign."""


class ProbeResult(NamedTuple):
    """The result of the probe's program, and the IDs of the occupied GPUs."""

    check: CheckResult = CheckResult()
    occupied: Sequence[str] = ()


def probe_gpus(gpus: Sequence[str], environment: Mapping[str, str], list_own: ListOwn = tuple) -> ProbeResult:
    """Probe the driver, and these GPUs, which no other run may hold. GPUs that are only declared to Ray pass."""
    occupied = find_occupied_gpus(gpus, list_own)
    if not has_gpu_devices():
        return ProbeResult(occupied=occupied)
    free = [gpu for gpu in gpus if gpu not in occupied and is_installed(gpu)]
    command = make_python_command(PROGRAM)
    if free:
        command.append("--compute")
        environment = {**environment, **make_gpu_variables(free)}
    check = run_check("the GPU probe", command, environment, PROBE_S)
    if any(text in check.failure for text in INCONCLUSIVE) or is_out_of_memory(check.failure):
        check = CheckResult(problem=check.failure)
    return ProbeResult(check, occupied)


def has_gpu_devices() -> bool:
    """Return whether this machine has a GPU's device file, or another vendor's plug-in for PyTorch."""
    return bool(count_installed_gpus() or entry_points(group="torch.backends"))


def is_installed(gpu: str) -> bool:
    """Return False for an index beyond the machine's GPUs, which Ray gives out if more were declared to it."""
    count = count_installed_gpus()
    return not (count and gpu.isdecimal() and int(gpu) >= count)


def find_occupied_gpus(gpus: Sequence[str], list_own: ListOwn = tuple) -> list[str]:
    """Return those of the GPUs whose memory foreign processes fill."""
    deadline_s = time.monotonic() + RELEASE_S
    while (gpus := _query_occupied(gpus, list_own)) and time.monotonic() < deadline_s:
        time.sleep(0.1)
    return [*gpus]


def _query_occupied(gpus: Sequence[str], list_own: ListOwn) -> list[str]:
    """Ask NVML on a thread, because it can hang on a broken GPU. A GPU without an answer is not occupied."""
    occupied: list[str] = []

    def query() -> None:
        if gpus and (nvml := load_nvml()) is not None:
            for gpu in gpus:
                with suppress(nvml.NVMLError):
                    if _is_occupied(nvml, gpu, list_own):
                        occupied.append(gpu)

    thread = Thread(target=query, name="GPU memory", daemon=True)
    thread.start()
    thread.join(NVML_S)
    return occupied.copy()


def _is_occupied(nvml: Any, gpu: str, list_own: ListOwn) -> bool:
    handle = find_gpu_handle(nvml, gpu)
    memory = nvml.nvmlDeviceGetMemoryInfo(handle)
    excess_bytes: float = memory.used - OCCUPIED_SHARE * memory.total
    if excess_bytes < 0 or (gpu.isdecimal() and not _has_cudas_order(nvml)):
        return False
    if _sees_host_pids() and not nvml.nvmlDeviceGetComputeRunningProcesses(handle):
        return False  # as on GH200, whose GPU memory can hold the page cache
    own = set(filter(_has_opened_gpu, list_own()))
    if not own:
        return True
    sizes = [each.usedGpuMemory for each in nvml.nvmlDeviceGetComputeRunningProcesses(handle) if each.pid in own]
    if None in sizes or not (sizes or _sees_host_pids()):  # the own share is unknown
        return False
    return bool(sum(sizes) <= excess_bytes)


def _has_cudas_order(nvml: Any) -> bool:
    """Return whether NVML and CUDA number the GPUs alike. By default, CUDA puts the fastest model first."""
    if os.environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID":
        return True
    handles = map(nvml.nvmlDeviceGetHandleByIndex, range(nvml.nvmlDeviceGetCount()))
    return len(set(map(nvml.nvmlDeviceGetName, handles))) == 1


def _has_opened_gpu(pid: int) -> bool:
    with suppress(OSError):
        mapped = Path(f"/proc/{pid}/maps").read_bytes()
        return any(name in mapped for name in CONTEXT_FILES)
    return False


def _sees_host_pids() -> bool:
    """Return whether this process has the IDs that NVML lists, which it does not in a container."""
    return str(Path("/proc/self/ns/pid").readlink()) == HOST_PID_NAMESPACE
