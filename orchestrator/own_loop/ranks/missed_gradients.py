"""The means of the steps that a rank has missed. They wait in ordinary host memory, of which they get a share."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from pathlib import Path
from threading import Thread
from typing import Any

import psutil
import torch
from torch import Tensor

from ripieno.trainers.gradient_exchange.float_averaging import FloatMean

MEMORY_SHARE = 0.25
"""The part of a host's memory that the missed gradients of all its ranks may take."""

MIN_LAG = 2
CHUNK_BYTES = 1 << 24

CGROUPS = Path("/sys/fs/cgroup")


def choose_lag(max_lag: int, gradient_bytes: int, ranks_on_host: int) -> int:
    """Return the number of steps that a rank may fall behind: `max_lag`, unless their gradients would not fit."""
    fitting = int(MEMORY_SHARE * find_memory_bytes() / ranks_on_host / max(gradient_bytes, 1))
    return min(max_lag, max(fitting, MIN_LAG))


@cache
def find_memory_bytes() -> int:
    """Return the host's memory, or the lowest limit of this process's cgroup and its ancestors."""
    limits = [psutil.virtual_memory().total]
    with suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            root, name = (CGROUPS / controllers, "memory.limit_in_bytes") if controllers else (CGROUPS, "memory.max")
            own = Path(path.lstrip("/"))
            for folder in (own, *own.parents):
                with suppress(OSError, ValueError):  # the file is absent, or says "max"
                    limits.append(int((root / folder / name).read_text()))
    return min(limits)


class QueuedMean:
    """A mean that the device has finished, from the exchange thread on its way to the script's thread.

    A blocking copy needs no pinned memory but the driver's own small buffer. A non-blocking one would allocate the
    whole size, rounded up to a power of two, and torch would never return it.
    """

    def __init__(self, mean: FloatMean) -> None:
        self._mean = mean
        self._is_taken = False
        self._mover: Thread | None = None

    def start_moving_to_host(self, stream: Any) -> None:
        """Free the device's memory soon, by a copy on a stream that nothing else uses."""
        self._mover = Thread(target=self._move, args=(stream,), name="missed gradient", daemon=True)
        self._mover.start()

    def wait_until_moved(self) -> None:
        if self._mover is not None:
            self._mover.join()

    def take(self, device: torch.device) -> dict[int, Tensor]:
        """Return the flat gradient of each used parameter, for the current stream of the device."""
        self._is_taken = True
        self.wait_until_moved()
        memory = self._mean.memory
        if not memory.is_cpu:
            memory.record_stream(torch.accelerator.current_stream(device))
        return self._mean._replace(memory=memory.to(device)).split()

    def _move(self, stream: Any) -> None:
        memory = self._mean.memory
        copy = torch.empty_like(memory, device="cpu")
        torch.accelerator.set_device_index(memory.device.index)
        with torch.get_device_module(memory.device).stream(stream):
            for source, target in zip(memory.split(CHUNK_BYTES), copy.split(CHUNK_BYTES), strict=True):
                if self._is_taken:
                    return
                target.copy_(source)
        self._mean = self._mean._replace(memory=copy)
