"""`ProcessGroupNCCL` for the stand-in: gloo moves the data, under NCCL's rules. FSDP's own groups stay plain gloo.

Sources: [P] PyTorch's ProcessGroupNCCL.cpp and [U] NCCLUtils.cpp, by function. [G] NCCL user guide, "Fault Tolerance".
[2] Its successor in c10d/nccl2. The stand-in has the rules of the class that the installed PyTorch has.

Two things differ. `wait` blocks the host until the peers have launched the collective, because the stand-in computes
values at once. And the timers that end a process run `SPEED_UP` times faster.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import count
from queue import SimpleQueue
from threading import Event, Lock, Thread, Timer
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType

from tests.support.standin import streams
from tests.support.standin.device_state import state
from tests.support.standin.memory import track, view_on_host

SPEED_UP = 500
KILLED = 134
"""The exit status of a process that the watchdog or the monitor has ended."""

IS_NCCL2 = hasattr(getattr(getattr(dist, "ProcessGroupNCCL", None), "Options", None), "lazy_init")
VISIBLE_GPUS = 2
"""The GPUs among which [2] chooses. The process's own has the index 0."""

_monitored: list[ProcessGroupNCCL] = []
_ids = count()


def _read(name: str, default: int) -> int:
    return int(os.environ.get(f"TORCH_NCCL_{name}", default))


def fill_with_garbage(tensor: torch.Tensor) -> None:
    view_on_host(tensor).view(torch.uint8).fill_(1)


class ProcessGroupNCCL:
    """Tests inject faults by replacing `initialize`, `finish` or `abort`."""

    class Options:
        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.config, self._timeout = SimpleNamespace(blocking=1), timedelta(minutes=10)
            if IS_NCCL2:
                self.lazy_init = False

    def __init__(
        self, store: dist.Store, rank: int, size: int, options: Options, device_id: torch.device | None = None
    ) -> None:
        assert IS_NCCL2 or device_id is None, "the older class takes no device"
        self._store, self.rank, self._size, self._timeout_s = store, rank, size, options._timeout.total_seconds()
        self._is_lazy = getattr(options, "lazy_init", False)
        self._blocking = int(os.environ.get("NCCL_COMM_BLOCKING", options.config.blocking))  # [NCCL's init.cc]
        # [P constructor] The variables are read here. Modes 1 and 3 end the process, and debugging turns 0 into 3.
        debugs = _read("DESYNC_DEBUG", 0) or dist.get_debug_level() == dist.DebugLevel.DETAIL
        self._tears_down = (_read("ASYNC_ERROR_HANDLING", 3) or 3 * debugs) in (1, 3)
        self._has_watchdog = not _read("BLOCKING_WAIT", 0)
        self._dump_s = 4 * _read("WAIT_TIMEOUT_DUMP_MILSEC", 15_000) / 1e3
        if next(_ids) == 0 and _read("DUMP_ON_TIMEOUT", 1) and _read("ENABLE_MONITORING", 1):
            _monitored.append(self)
        self._error, self._stream, self._lock = ErrorType.SUCCESS, streams.Stream(), Lock()
        self._ready, self.aborted, self._has_begun = Event(), Event(), False
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._bound = 0
        if IS_NCCL2:  # [2 setBoundDeviceId]
            self._bound = rank % VISIBLE_GPUS if device_id is None else device_id.index
            if not self._is_lazy:
                self._ensure_initialized()

    def name(self) -> str:
        return "nccl2" if IS_NCCL2 else "nccl"

    def get_error(self) -> ErrorType:
        return self._error

    def eager_connect_single_device(self, device: torch.device | None) -> None:
        if not self._is_lazy:
            self._ensure_initialized()

    def _ensure_initialized(self) -> None:
        if self._bound:  # [2 ensureInitialized]
            raise RuntimeError(f"ProcessGroupNCCL is bound to device {self._bound} but an operation was issued on 0")
        if not self._has_begun:
            self._has_begun = True
            Thread(target=self._serve, name="nccl", daemon=True).start()
        if self._blocking:  # [P initNCCLComm] `abort` does not know the communicator until this returns
            self._ready.wait()
        elif IS_NCCL2 and not self._ready.wait(self._timeout_s):  # [2 waitForNcclCompletion] no abort ends this wait
            raise dist.DistBackendError("NCCL initialization timed out")

    def initialize(self) -> None:
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device("127.0.0.1")]
        self._gloo = dist.ProcessGroupGloo(dist.PrefixStore("nccl", self._store), self.rank, self._size, options)
        self._ready.set()

    def allreduce(self, tensors: list[torch.Tensor], *options: Any) -> Any:
        def run(data: torch.Tensor, end: streams.Event) -> None:
            times = torch.zeros(self._size, dtype=torch.float64)
            times[self.rank] = end.time_s
            self._gloo.allreduce([times]).wait()
            self._gloo.allreduce([data], *options).wait()
            end.time_s = float(times.max())  # the kernel needs every rank's stream to have reached it

        return self._launch(run, tensors[0], writes=True)

    def send(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Any:
        return self._launch(lambda data, _: self._gloo.send([data], peer, 0).wait(), tensors[0], writes=False)

    def recv(self, tensors: list[torch.Tensor], peer: int, tag: int) -> Any:
        return self._launch(lambda data, _: self._gloo.recv([data], peer, 0).wait(), tensors[0], writes=True)

    def finish(self, data: torch.Tensor) -> None:
        """Called with the data of each operation that has succeeded."""

    def report_error(self) -> None:
        """Act as the watchdog does when it sees an asynchronous error."""
        if self.aborted.is_set() or not self._has_watchdog:
            return
        self._error = ErrorType.COMM_ERROR
        if self._tears_down:  # [P Watchdog::runLoop] It sleeps and then throws, even after an abort.
            Timer(self._dump_s / SPEED_UP, os._exit, [KILLED]).start()
        for first in _monitored:  # [P HeartbeatMonitor::runLoop] `shouldDump_` is shared by all groups.
            Timer(_read("HEARTBEAT_TIMEOUT_SEC", 480) / SPEED_UP, first._end_unless_aborted).start()

    def abort(self) -> None:
        with self._lock:  # [U abort]
            self.aborted.set()
            self._queue.put(None)

    def _end_unless_aborted(self) -> None:
        if not self.aborted.is_set():
            os._exit(KILLED)

    def _serve(self) -> None:
        with suppress(Exception):  # [G] without its peers, an initialization just never ends
            self.initialize()
        try:
            while job := self._queue.get():  # [P pointToPoint] one communicator runs its operations in order
                job()
        except RuntimeError:  # [G] after a network error, operations do not complete until the abort
            self.report_error()

    def _launch(self, run: Callable[[torch.Tensor, streams.Event], Any], tensor: torch.Tensor, *, writes: bool) -> Any:
        assert not tensor.is_cpu, "NCCL takes only device tensors"
        state.count(collectives=1)
        self._ensure_initialized()
        with self._lock:  # [U getNcclComm] holds the lock while it waits for the initialization
            if self.aborted.is_set():
                raise dist.DistBackendError("NCCL communicator was aborted")
            if not self._ready.wait(_read("NONBLOCKING_TIMEOUT", 1800)):
                raise dist.DistBackendError("NCCL timeout")
        self._stream.wait_stream(streams.get_current())  # [P syncStream]
        with streams.use_stream(self._stream):
            track(tensor, writes=writes)
        tensor.record_stream(self._stream)  # [P collective] keeps the tensor allocated
        end, data, done = self._stream.record_event(), view_on_host(tensor).clone(), Event()

        def job() -> None:
            run(data, end)
            self.finish(data)
            done.set()

        def wait() -> None:
            while not done.wait(0.01) and not self.aborted.is_set():
                pass
            if writes and done.is_set():
                view_on_host(tensor).copy_(data)
            elif writes:  # [P WorkNCCL::handleException] later kernels run on incomplete data
                fill_with_garbage(tensor)
            end.wait()  # [P WorkNCCL::wait] only orders the streams

        self._queue.put(job)
        return SimpleNamespace(wait=wait)
