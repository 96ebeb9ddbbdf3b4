"""The state of this process's stand-in device, and its counters."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import RLock

import torch

NAME = "standin"
CPU_RNG, MEMORY_BYTES, MODEL_NAME = "STANDIN_CPU_RNG", "STANDIN_MEMORY_BYTES", "STANDIN_MODEL_NAME"
"""Environment variables; see `make_environment`."""

FAULTS = "BREAKABLE_GPUS"
"""Environment variable; see `tests.support.breakable_gpus`."""


@dataclass(eq=False)
class Usage:
    """What a block of code used.

    Attributes:
        syncs: The times that the host would have waited for a GPU.
        operators: Those that touch the device's memory, and so neither views nor allocations. A `foreach` operator
            counts once for each tensor, although CUDA may fuse them.
        read_bytes, written_bytes: The sizes of those operators' inputs and outputs.
    """

    to_device_bytes: int = 0
    to_host_bytes: int = 0
    syncs: int = 0
    peak_bytes: int = 0
    operators: int = 0
    read_bytes: int = 0
    written_bytes: int = 0
    collectives: int = 0


@dataclass
class DeviceState:
    """Set `error` to make every later operation raise `torch.AcceleratorError`, as after a failed CUDA kernel."""

    error: str = ""
    allocated_bytes: int = 0
    memory_fraction: float = 1.0
    owner_pid: int = 0
    total: Usage = field(default_factory=Usage)
    measuring: list[Usage] = field(default_factory=list)
    _counting: RLock = field(default_factory=RLock)

    def check_usable(self) -> None:
        if self.owner_pid != (pid := os.getpid()):
            if self.owner_pid:
                raise RuntimeError(f"Cannot re-initialize {NAME} in forked subprocess")
            if not is_available():
                raise RuntimeError(f"No {NAME} GPUs are available")
            self.owner_pid = pid
            for gpu in os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(","):
                self.error = self.error or _read_fault(f"broken-{gpu}") or ""
        if self.error:
            raise torch.AcceleratorError(f"{NAME} error: {self.error}")

    def count(self, **amounts: int) -> None:
        """Add to the fields of `Usage`."""
        with self._counting:
            for usage in (self.total, *self.measuring):
                for name, amount in amounts.items():
                    vars(usage)[name] += amount

    def allocate(self, size_bytes: int) -> None:
        """Add to the allocated memory. A negative size frees it."""
        if size_bytes > 0 and self.allocated_bytes + size_bytes > self.memory_fraction * get_capacity_bytes():
            raise torch.OutOfMemoryError(f"{NAME} out of memory. Tried to allocate {size_bytes} bytes")
        self.allocated_bytes += size_bytes
        for usage in (self.total, *self.measuring):
            usage.peak_bytes = max(usage.peak_bytes, self.allocated_bytes)


state = DeviceState()


def is_available() -> bool:
    """Like CUDA, the device is hidden by an empty CUDA_VISIBLE_DEVICES."""
    if not state.owner_pid and _read_fault("broken") is not None:
        return False
    return os.environ.get("CUDA_VISIBLE_DEVICES") not in ("", "-1")


def _read_fault(name: str) -> str | None:
    if FAULTS in os.environ and (file := Path(os.environ[FAULTS], name)).exists():
        return file.read_text()
    return None


def get_capacity_bytes() -> int:
    return int(os.environ.get(MEMORY_BYTES, 80 << 30))


def get_device() -> torch.device:
    assert hasattr(torch, NAME), "this process has no stand-in device; mark the test `standin`"
    return torch.device(NAME, 0)


@contextmanager
def measure() -> Iterator[Usage]:
    """Count what the block uses. The peak includes memory that was allocated before."""
    usage = Usage(peak_bytes=state.allocated_bytes)
    state.measuring.append(usage)
    try:
        yield usage
    finally:
        state.measuring.remove(usage)
