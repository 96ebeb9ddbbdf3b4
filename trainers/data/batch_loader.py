"""Loading of seeded batches, in this process or ahead of time in loader processes.

A `DataLoader` does not fit: it follows one sampler, while a worker learns its batches as the run goes, and it seeds
each process instead of each batch, so that random transforms depend on `num_workers`.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import stat
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import Dataset, default_collate

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.data.batch_collation import CPU, Collate, holds_tensors, load_batch, map_batch
from ripieno.trainers.model_execution_options import LoaderOptions
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs

PR_SET_PDEATHSIG = 1

COPIED_BYTES = 1 << 19
"""Tensors up to this size are copied to the worker. Sharing one costs the worker a connection and about 1 ms."""

_served: BatchLoader | None = None  # in a loader process, the loader that forked it


class BatchLoader:
    """The batches of one dataset. A batch depends only on its samples and its seed, wherever it is loaded."""

    def __init__(self, dataset: Dataset[Any], collate: Collate, device: torch.device, options: LoaderOptions) -> None:
        self._dataset, self._collate, self._device, self._options = dataset, collate, device, options
        self._may_be_random = collate is not default_collate or not holds_tensors(dataset)
        self._processes: ProcessPoolExecutor | None = None
        self._pinning: ThreadPoolExecutor | None = None
        self._pending: dict[tuple[int, bytes], Future[Any]] = {}

    def prefetch(self, batches: list[tuple[Tensor, int]]) -> None:
        """Start loading these (indices, seed) pairs in order, and drop any other batch that was loaded ahead."""
        requested = {(seed, indices.numpy().tobytes()): indices for indices, seed in batches if len(indices)}
        for key in self._pending.keys() - requested.keys():
            self._pending.pop(key).cancel()
        for key, indices in requested.items():
            if key not in self._pending:
                self._pending[key] = self._submit(indices, key[0])

    def load(self, indices: Tensor, seed: int) -> Any:
        """Return a batch on the host. If a loader process fails, the batch is loaded here, for a clear traceback."""
        future = self._pending.pop((seed, indices.numpy().tobytes()), None) if self._pending else None
        if future is None:
            return self._read(indices, seed)
        if (error := future.exception()) is None:
            return future.result()
        batch = self._read(indices, seed)
        Warn.RECOVERED.issue(f"a loader process failed, so the worker loaded the batch itself: {error!r}")
        return batch

    def close(self) -> None:
        """End the loader processes and threads."""
        for executor in filter(None, (self._pinning, self._processes)):
            executor.shutdown(cancel_futures=True)

    def _read(self, indices: Tensor, seed: int) -> Any:
        if not self._may_be_random:
            return load_batch(self._dataset, indices, CPU, self._collate)
        with seed_rngs(derive_seed(seed, indices.numpy().tobytes().hex(), 0), CPU):
            return load_batch(self._dataset, indices, CPU, self._collate)

    def _submit(self, indices: Tensor, seed: int) -> Future[Any]:
        if self._processes is None:
            fork = multiprocessing.get_context("fork")  # the dataset need not be picklable
            self._processes = ProcessPoolExecutor(self._options.num_workers, fork, _init_process, (self,))
        try:
            loading = self._processes.submit(_read_in_process, indices.tolist(), seed)
        except BrokenExecutor:  # a process was killed
            self._processes = None
            return self._submit(indices, seed)
        if not self._options.pin_memory or self._device == CPU:
            return loading
        if self._pinning is None:
            index = torch.accelerator.current_device_index() if self._device.index is None else self._device.index
            self._pinning = ThreadPoolExecutor(1, "pin memory", torch.accelerator.set_device_index, (index,))
        pinning = self._pinning.submit(lambda: map_batch(loading.result(), _pin))
        pinning.add_done_callback(lambda _: loading.cancel())
        return pinning


def _pin(part: Any) -> Any:
    return part.pin_memory() if hasattr(part, "pin_memory") else part


def _init_process(loader: BatchLoader) -> None:
    global _served
    _served = loader
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    torch.set_num_threads(1)
    _release_sockets()
    ForkingPickler.register(torch.UntypedStorage, _reduce_storage)


def _reduce_storage(storage: torch.UntypedStorage) -> Any:
    if storage.device != CPU or not 0 < storage.nbytes() <= COPIED_BYTES:
        return reduce_storage(storage)
    return _rebuild_storage, (torch.empty(0, dtype=torch.uint8).set_(storage).numpy().tobytes(),)


def _rebuild_storage(data: bytes) -> torch.UntypedStorage:
    """Copy into torch's own memory, whose alignment selects the same kernels as for a batch that was loaded here."""
    tensor = torch.empty(len(data), dtype=torch.uint8, device=CPU)
    ctypes.memmove(tensor.data_ptr(), data, len(data))
    return tensor.untyped_storage()


def _release_sockets() -> None:
    """Replace inherited sockets by /dev/null. Otherwise a connection that the worker closes would stay open."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (int(entry.name) for entry in Path("/proc/self/fd").iterdir()):
        with suppress(OSError):
            if descriptor > 2 and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                os.dup2(null, descriptor)


def _read_in_process(indices: list[int], seed: int) -> Any:
    assert _served is not None
    return _served._read(torch.tensor(indices), seed)
