"""The means of the steps that a rank has missed. They wait in ordinary host memory, of which they get a share."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from threading import Lock, Thread
from typing import Any

import torch
from torch import Tensor

from ripieno._shared.machine_size import measure_machine
from ripieno.trainers.gradient_exchange.float_averaging import FloatMean

MEMORY_SHARE = 0.25
"""The part of a host's memory that the missed gradients of all its ranks may take."""

MIN_LAG = 2
CHUNK_BYTES = 1 << 24


def choose_lag(max_lag: int, gradient_bytes: int, ranks_on_host: int) -> int:
    """Return the number of steps that a rank may fall behind: `max_lag`, unless their gradients would not fit."""
    fitting = int(MEMORY_SHARE * find_memory_bytes() / ranks_on_host / max(gradient_bytes, 1))
    return min(max_lag, max(fitting, MIN_LAG))


@cache  # every step asks
def find_memory_bytes() -> int:
    return measure_machine().memory_bytes


class QueuedMean:
    """A mean that the device has finished, from the exchange thread on its way to the script's thread.

    A blocking copy needs no pinned memory but the driver's own small buffer. A non-blocking one would allocate the
    whole size, rounded up to a power of two, and torch would never return it.
    """

    def __init__(self, mean: FloatMean) -> None:
        self._mean = mean
        self._is_taken = False
        self._taking = Lock()
        self._mover: Thread | None = None

    def start_moving_to_host(self, stream: Any) -> None:
        """Free the device's memory soon, by a copy on a stream that nothing else uses."""
        self._mover = Thread(target=self._move, args=(stream,), name="missed gradient", daemon=True)
        self._mover.start()

    def wait_until_moved(self) -> None:
        """Return once the device's memory is free, whether the mean has reached the host or was taken first."""
        if self._mover is not None:
            self._mover.join()
        if not self._mean.memory.is_cpu:
            with self._taking:
                pass

    def take(self, device: torch.device, gradients: Sequence[Tensor | None]) -> dict[int, Tensor]:
        """Return the gradient of each used parameter, for the current stream of the device.

        A missed mean overwrites this rank's own `gradients`, or is allocated in their sizes. The device thus holds no
        third gradient, and no block of a new size.
        """
        if self._mover is None:
            if not self._mean.memory.is_cpu:
                self._mean.memory.record_stream(torch.accelerator.current_stream(device))
            return self._mean.split()
        with self._taking:
            self._is_taken = True
            self._mover.join()
            means = {number: _copy_into(gradients[number], part, device) for number, part in self._mean.split().items()}
            torch.accelerator.current_stream(device).synchronize()
            self._mean = self._mean._replace(memory=torch.empty(0, device="cpu"))
        return means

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


def _copy_into(gradient: Tensor | None, mean: Tensor, device: torch.device) -> Tensor:
    if gradient is None or gradient.is_sparse:
        return mean.to(device, copy=True)
    return gradient.detach().copy_(mean.view(gradient.shape))
