"""An NCCL communicator whose failure the process survives.

By default, PyTorch ends every process that has seen a failed collective. Here the caller aborts the communicator
instead, and discards whatever it computed.

Source: NCCL user guide, "Fault Tolerance"; torchft's `ProcessGroupNCCL`; PyTorch's `ProcessGroupNCCL.cpp`.
"""

from __future__ import annotations

import logging
import os
from datetime import timedelta
from threading import Lock, Timer
from typing import Any

import torch
import torch.distributed as dist

ABORT_S = 30.0
"""A process whose abort takes longer exits, because only that frees its GPU. It is then restarted."""

INIT_TIMEOUT, INIT_TIMEOUT_S = "TORCH_NCCL_NONBLOCKING_TIMEOUT", 300
"""The older class holds a communicator's lock while it waits for initialization, so an abort may first wait this
long. The newer one, whose name is "nccl2", gives up its initialization after the group's timeout."""

WATCHDOG_SETTINGS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",  # the watchdog only records errors
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # would turn its error handling on again
    "TORCH_NCCL_BLOCKING_WAIT": "0",  # would remove the watchdog, and the overlap with backward
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "25",  # after an error, it blocks new collectives four times this long
}
"""Read when a group is constructed. The groups within a gang keep their settings, since nobody else checks them."""

_constructing = Lock()


def configure_process() -> None:
    """Apply the settings that hold for all groups of a process. Call this before the first one is constructed."""
    # Otherwise the monitor of the first group ends the process eight minutes after an error in any group.
    os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] = "0"
    os.environ.pop("NCCL_COMM_BLOCKING", None)  # would override `config.blocking`
    if not os.environ.get(INIT_TIMEOUT, "").isdecimal():
        os.environ[INIT_TIMEOUT] = str(INIT_TIMEOUT_S)


def is_used_for(device: torch.device) -> bool:
    """Return whether this device's tensors travel over NCCL."""
    return device.type != "cpu" and hasattr(dist, "ProcessGroupNCCL")


def create(store: dist.Store, rank: int, size: int, timeout: timedelta) -> Any:
    """Return a backend on the current device, without waiting for its peers. Its first collective does that."""
    device = torch.device(torch.accelerator.current_device_index())
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    options._timeout = timeout
    options.config.blocking = 0  # a blocking initialization cannot be aborted
    binding: dict[str, Any] = {}
    if hasattr(options, "lazy_init"):  # the newer class
        # Its constructor would wait for the peers, while this thread holds the lock that the next group needs.
        options.lazy_init = True
        binding["device_id"] = device  # it would take GPU `rank % count`, but `rank` counts the workers
    with _constructing:
        configure_process()
        previous = {name: os.environ[name] for name in WATCHDOG_SETTINGS if name in os.environ}
        os.environ.update(WATCHDOG_SETTINGS)
        if (level := dist.get_debug_level()) == dist.DebugLevel.DETAIL:  # it implies TORCH_NCCL_DESYNC_DEBUG
            dist.set_debug_level(dist.DebugLevel.INFO)
        try:
            backend = dist.ProcessGroupNCCL(store, rank, size, options, **binding)
        finally:
            dist.set_debug_level(level)
            for name in WATCHDOG_SETTINGS:
                del os.environ[name]
            os.environ.update(previous)
    # Without this, each pair that sends and receives would create another communicator.
    backend.eager_connect_single_device(device)
    return backend


def has_failed(backend: Any) -> bool:
    """Return whether the watchdog has seen an error or a timeout."""
    return bool(backend.get_error().name != "SUCCESS")


def abort(backend: Any, *, is_initialized: bool) -> None:
    """End the backend's kernels, which leave garbage in their outputs. If that hangs or fails, end the process."""
    limit_s = ABORT_S + (0 if is_initialized else int(os.environ[INIT_TIMEOUT]))
    timer = Timer(limit_s, _exit, [f"it took over {limit_s:g} s"])
    timer.start()
    try:
        backend.abort()
    except RuntimeError as error:
        _exit(str(error))
    timer.cancel()


def _exit(reason: str) -> None:
    logging.getLogger("ripieno").error("This worker restarts, because NCCL's abort failed: %s", reason)
    os._exit(1)
