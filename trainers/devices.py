"""Selection and description of torch devices, independent of the accelerator's vendor."""

from __future__ import annotations

from functools import cache
from math import inf
from time import perf_counter, sleep
from typing import Any

import torch

from ripieno._shared.warning_kinds import Warn

POLL_S = 0.0002
CALIBRATION_CYCLES = 10_000_000

_is_shared = False


def find_accelerator() -> torch.device | None:
    """Return this process's accelerator, or None if torch finds none."""
    return torch.accelerator.current_accelerator(check_available=True)


def get_device_name(device: torch.device) -> str:
    """Return the device's model, such as "NVIDIA H100 PCIe", or its type if torch has no name for it."""
    get_name = getattr(torch.get_device_module(device), "get_device_name", None)
    return device.type if get_name is None else str(get_name(device))


def get_memory_bytes(device: torch.device) -> int:
    """Return an accelerator's memory, or 0 if torch does not tell it."""
    get_properties = getattr(torch.get_device_module(device), "get_device_properties", None)
    return 0 if get_properties is None else int(getattr(get_properties(device), "total_memory", 0))


def limit_memory(device: torch.device, fraction: float) -> None:
    """Let this process allocate only a fraction of the current device's memory, so that it cannot starve others."""
    global _is_shared  # process-wide, like the limit
    _is_shared = True
    if (set_fraction := getattr(torch.get_device_module(device), "set_per_process_memory_fraction", None)) is None:
        Warn.SLOWER.log(
            "torch cannot limit the memory of a shared %s device, so one worker may use up the memory that the other "
            "workers on that device need. If memory runs out, use fewer workers per device.",
            device.type,
        )
    else:
        set_fraction(float(fraction))


def is_device_shared() -> bool:
    """Return whether this process has only a fraction of its device; see `limit_memory`."""
    return _is_shared


def wait_for_event(event: torch.Event, timeout_s: float | None = None) -> bool:
    """Return whether the device reaches an event in time. Unlike a synchronization, this wait can be given up."""
    ends_s = perf_counter() + (inf if timeout_s is None else timeout_s)
    while not event.query():
        if perf_counter() > ends_s:
            return False
        sleep(POLL_S)
    return True


def occupy_stream(device: torch.device, seconds: float) -> bool:
    """Queue a kernel that runs for this long. Return False if the device has no such kernel."""
    if (spin := getattr(torch.get_device_module(device), "_sleep", None)) is not None:
        spin(int(seconds * _measure_cycles_per_s(device)))
    return spin is not None


@cache
def _measure_cycles_per_s(device: torch.device) -> float:
    for _ in range(2):  # the first launch loads the kernel
        stopwatch = Stopwatch(device)
        torch.get_device_module(device)._sleep(CALIBRATION_CYCLES)
        stopwatch.stop()
        torch.accelerator.current_stream(device).synchronize()
    return CALIBRATION_CYCLES / stopwatch.read_s()


class Stopwatch:
    """Times the work of a device's current stream from now until `stop`, without waiting for the device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._start = self._end = self._mark()

    def stop(self) -> None:
        self._end = self._mark()

    def read_s(self) -> float:
        """Return the duration. The device must have finished that work."""
        return float(
            self._end - self._start if self._device.type == "cpu" else self._start.elapsed_time(self._end) / 1e3
        )

    def _mark(self) -> Any:
        if self._device.type == "cpu":
            return perf_counter()
        event = torch.get_device_module(self._device).Event(enable_timing=True)
        event.record()
        return event
