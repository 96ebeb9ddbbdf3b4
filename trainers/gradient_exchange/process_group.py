"""A process group that can be abandoned: NCCL between GPUs, else gloo. The only module that tells them apart."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta
from threading import Thread
from time import perf_counter
from typing import Any

import psutil
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import PrefixStore, Store

from ripieno._shared.private_names import get_private, set_private
from ripieno.trainers.devices import is_device_shared
from ripieno.trainers.errors import ExchangeAborted
from ripieno.trainers.gradient_exchange import nccl_backend
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors

TIMEOUT = timedelta(minutes=10)
"""Time limit of one operation. Callers give up much earlier; this only ends the threads that they abandoned."""

ONE_HOP_MEMBERS = 16
"""Up to this size, gloo members send small tensors straight to each other: each hop of a ring waits behind buckets."""

INLINE_BYTES, HEADER_BYTES = 504, 8
"""Messages up to this size are gathered in one exchange, together with their lengths."""

UNUSED_TAG = 1 << 30

PROBE_CHUNK_BYTES = 1 << 23

FILES_PER_PEER = 8
"""A script's rank has four sockets per peer, and those of an abandoned group may still be open."""

USUAL_FILES = 1024


class Group:
    """The members of one generation of the exchange. A new group has only this process in it.

    Methods block and raise `ExchangeAborted` when the network fails or `close` is called. Gloo does not wake a
    half-received message even then, so call them in a thread that can be abandoned, on buffers that nobody else uses.

    NCCL's collectives only queue kernels, and an abort on any member may leave garbage on all. A result is valid once
    every member has waited for its device and then passed `require_open`.

    NCCL refuses to connect two processes on one GPU. The tensors of members with a fraction of one go through the host.

    Attributes:
        changing_buffers: Names of the model's buffers that changed in a step of this group, equal on all members.
    """

    def __init__(self, device: torch.device, timeout: timedelta = TIMEOUT) -> None:
        self.rank, self.size, self._device, self._timeout = 0, 1, device, timeout
        self.changing_buffers: set[str] = set()
        self._bulk: Any = None
        self._small: Any = None  # on gloo a second group, so that exponents do not queue behind buckets
        self._host: Any = None  # always gloo, so that reading a message does not wait for the device
        self._store: tuple[Store, Store] | None = None  # the backends do not keep a Python store alive
        self._closed = self._is_initialized = False
        self._is_nccl = nccl_backend.is_used_for(device) and not is_device_shared()
        self._wire = device if self._is_nccl else torch.device("cpu")  # where the backend needs its tensors

    def connect(self, store: Store, rank: int, size: int, address: str, nccl_store: Store | None = None) -> None:
        """Form a group with the other members.

        Args:
            store: Where they meet. Used by this group alone.
            rank: This member's index, in [0, size).
            size: Number of members.
            address: The local IP address for gloo.
            nccl_store: Replaces `store` for NCCL, of whose ranks only one sets a key.
        """
        self.connect_hosts(store, rank, size, address, nccl_store)
        self.connect_devices()

    def connect_hosts(self, store: Store, rank: int, size: int, address: str, nccl_store: Store | None = None) -> None:
        """Do the part of `connect` that needs no NCCL. `gather` works from then on, and on CPUs all methods do."""
        self.rank, self.size, self._store = rank, size, (store, nccl_store or store)
        if size == 1:
            return
        _raise_file_limit(USUAL_FILES + FILES_PER_PEER * size)
        with _network_errors():
            self._host = _make_gloo(PrefixStore("small", store), rank, size, address, self._timeout)
            if not self._is_nccl:
                self._small = self._host
                self._bulk = _make_gloo(PrefixStore("bulk", store), rank, size, address, self._timeout)
        if self._closed:  # closed by another thread while connecting
            self.close()
        self.gather(b"")

    def connect_devices(self) -> None:
        """Do the rest of `connect`: create NCCL's communicator, which may take minutes."""
        if self.size == 1 or not self._is_nccl:
            return
        assert self._store is not None
        self.require_open()
        with _network_errors():  # one communicator: two that are used in different orders can deadlock
            self._bulk = self._small = nccl_backend.create(self._store[1], self.rank, self.size, self._timeout)
        if self._closed:
            self.close()
        self.maximum(torch.zeros(1, device=self._device)).item()  # waits for the initialization
        self._is_initialized = True
        self.require_open()

    @property
    def connected(self) -> bool:
        return self._store is not None and not self._closed

    def require_open(self) -> None:
        """Raise ExchangeAborted if a collective that has ended on this member may have failed."""
        if self._is_nccl and (bulk := self._bulk) is not None and nccl_backend.has_failed(bulk):
            raise ExchangeAborted("NCCL reported a failed collective; set NCCL_DEBUG=WARN to see the cause")
        if self._closed:
            raise ExchangeAborted("the process group is closed")

    def confirm(self) -> None:
        """Return only if all members call this, each after its own check of the preceding collectives."""
        if self._is_nccl:
            self.gather(b"")

    def close(self) -> None:
        """Break all connections, which makes pending operations fail here and on the peers. Returns at once."""
        bulk, host = self._bulk, self._host
        self._closed, self._bulk, self._small, self._host = True, None, None, None
        if bulk is not None or host is not None:
            Thread(target=self._abort, args=(host, bulk), name="close group", daemon=True).start()

    def start_sum(self, tensor: Tensor) -> Callable[[], Tensor]:
        """Start an in-place all-reduce. Returns a function that waits for it and returns the tensor."""
        if self.size == 1:
            return lambda: tensor
        sent = tensor if self._is_nccl else copy_to_host({0: tensor})[0]
        with self._open() as (bulk, _):
            work = bulk.allreduce([sent])

        def wait() -> Tensor:
            with _network_errors():
                work.wait()
            return tensor if sent is tensor else tensor.copy_(sent, non_blocking=True)

        return wait

    def maximum(self, values: Tensor) -> Tensor:
        """Return the elementwise maximum of a small one-dimensional tensor over all members."""
        if self.size == 1:
            return values
        if not (self._is_nccl or values.is_cpu):
            return copy_to_device(self.maximum(values.cpu()), values.device)
        if self._is_one_hop:
            return self._gather(values).amax(0)
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MAX
        with self._open() as (_, small):
            small.allreduce([values], options).wait()
        return values

    def gather(self, message: bytes) -> list[bytes]:
        """Return every member's message, in order of rank."""
        if self.size == 1:
            return [message]
        inline = len(message).to_bytes(HEADER_BYTES) + message[:INLINE_BYTES].ljust(INLINE_BYTES)
        table = self._gather_bytes(inline)
        starts = range(HEADER_BYTES, len(table), len(inline))
        sizes = [int.from_bytes(table[start - HEADER_BYTES : start]) for start in starts]
        if (longest := max(sizes)) > INLINE_BYTES:
            table = self._gather_bytes(message.ljust(longest))
            starts = range(0, len(table), longest)
        return [table[start : start + size] for start, size in zip(starts, sizes, strict=True)]

    def broadcast(self, message: bytes) -> bytes:
        """Return the message of rank 0, which must not be empty."""
        if self.size == 1:
            return message
        size = self.broadcast_tensor(torch.tensor([len(message)]), 0)
        return self.broadcast_tensor(_from_bytes(message.ljust(int(size))), 0).numpy().tobytes()

    def broadcast_tensor(self, tensor: Tensor, source: int) -> Tensor:
        """Overwrite a contiguous CPU tensor with that of the member `source`, and return it."""
        if self.size > 1:
            with self._open_host() as host:
                host.broadcast(_as_bytes(tensor), source).wait()
        return tensor

    def reduce_tensor(self, tensor: Tensor, operation: dist.ReduceOp.RedOpType) -> Tensor:
        """All-reduce a contiguous CPU tensor in place, and return it."""
        if self.size > 1:
            with self._open_host() as host:
                host.allreduce(tensor, operation).wait()
        return tensor

    def send(self, tensors: Tensors, rank: int) -> None:
        """Send tensors to a member that calls `receive`."""
        forms = [(name, str(t.dtype).removeprefix("torch."), list(t.shape), t.is_cpu) for name, t in tensors.items()]
        header, host = _from_bytes(json.dumps(forms).encode()), self._host
        with self._open() as (bulk, _):
            for part in (torch.tensor([len(header)]), header):
                host.send([part], rank, 0).wait()
            for tensor in tensors.values():
                if tensor.numel():
                    bulk.send([_as_bytes(tensor.to(self._wire).contiguous())], rank, 0).wait()
            self._finish_transfer()
            host.send([torch.ones(1)], rank, 0).wait()

    def receive(self, rank: int) -> Tensors:
        """Return new tensors with what a member sends, each on the kind of device that it has there."""
        tensors, host = dict[str, Tensor](), self._host
        with self._open() as (bulk, _):
            host.recv([size := torch.tensor([0])], rank, 0).wait()
            host.recv([header := torch.empty(int(size), dtype=torch.uint8)], rank, 0).wait()
            for name, dtype, shape, on_cpu in json.loads(header.numpy().tobytes()):
                tensor = torch.empty(shape, dtype=getattr(torch, dtype), device=self._wire)
                if tensor.numel():
                    bulk.recv([_as_bytes(tensor)], rank, 0).wait()
                tensors[name] = tensor.cpu() if on_cpu else tensor.to(self._device)
            host.recv([torch.empty(1)], rank, 0).wait()  # the sender has not aborted
            self._finish_transfer()
        return tensors

    def measure_rate(self, source: int, target: int, size_bytes: int, *, receives_first: bool = False) -> float:
        """Send to the next member of a ring and receive from the previous one. Returns the incoming bytes/s.

        NCCL runs a member's transfers in order. Set `receives_first` on every other member, or all take turns.
        """
        chunks = -(-size_bytes // PROBE_CHUNK_BYTES)
        outgoing, incoming = torch.zeros(2, size_bytes // chunks, dtype=torch.uint8, device=self._wire)
        with self._open() as (bulk, _):

            def start_sending() -> list[Any]:
                return [bulk.send([part], target, 0) for part in (outgoing[:1], *[outgoing] * chunks)]

            sent = [] if self._is_nccl and (receives_first or self.rank < source) else start_sending()
            for parts in ([incoming[:1]], [incoming] * chunks):  # the first pass only waits for the link's turn
                started_s = perf_counter()
                for work in [bulk.recv([part], source, 0) for part in parts]:
                    work.wait()
                self._finish_transfer()
                took_s = perf_counter() - started_s
            for work in sent or start_sending():
                work.wait()
        return size_bytes / took_s

    def _finish_transfer(self) -> None:
        if self._device.type != "cpu":
            torch.accelerator.current_stream(self._device).synchronize()
        self.require_open()

    @property
    def _is_one_hop(self) -> bool:
        return not self._is_nccl and self.size <= ONE_HOP_MEMBERS

    def _gather_bytes(self, message: bytes) -> bytes:
        """Return the concatenation of all members' messages, which have one length."""
        table = bytearray(message * self.size)
        rows = torch.frombuffer(table, dtype=torch.uint8)
        if self.size > ONE_HOP_MEMBERS:
            return self._gather(rows[: len(message)]).numpy().tobytes()
        self._swap_rows(rows.chunk(self.size))
        return bytes(table)

    def _swap_rows(self, rows: Sequence[Tensor]) -> None:
        """Send this member's row to all others, and receive theirs."""
        peers = [peer for peer in range(self.size) if peer != self.rank]
        with self._open_host() as host:
            received = [host.recv([rows[peer]], peer, 0) for peer in peers]
            for work in received + [host.send([rows[self.rank]], peer, 0) for peer in peers]:
                work.wait()

    def _gather(self, values: Tensor) -> Tensor:
        """[n] on each member -> [members, n]."""
        gathered, rank, size = values.new_empty(self.size, len(values)), self.rank, self.size
        if size <= ONE_HOP_MEMBERS:
            gathered[rank] = values
            self._swap_rows(gathered.unbind())
            return gathered
        with self._open_host() as host:
            gathered[0], known = values, 1
            while (rows := min(known, size - known)) > 0:  # Bruck's all-gather: log₂ n hops, where gloo's ring has n
                sent = host.send([gathered[:rows]], (rank - known) % size, 0)
                host.recv([gathered[known : known + rows]], (rank + known) % size, 0).wait()
                sent.wait()
                known += rows
        return gathered.roll(rank, 0)

    @contextmanager
    def _open(self) -> Iterator[tuple[Any, Any]]:
        bulk, small = self._bulk, self._small
        if bulk is None or small is None:
            raise ExchangeAborted("the process group is closed")
        with _network_errors():
            yield bulk, small

    @contextmanager
    def _open_host(self) -> Iterator[Any]:
        if (host := self._host) is None:
            raise ExchangeAborted("the process group is closed")
        with _network_errors():
            yield host

    def _abort(self, host: Any, bulk: Any) -> None:
        """Runs in a thread of its own, because dropping the last reference to a blocked backend blocks."""
        if host is not None:  # first, because gloo tells the peers at once
            self._abort_gloo(host)
        if bulk is None:
            return
        if self._is_nccl:
            nccl_backend.abort(bulk, is_initialized=self._is_initialized)
        else:
            self._abort_gloo(bulk)

    def _abort_gloo(self, backend: Any) -> None:
        """Gloo's abort() does nothing, but a receive that times out closes every connection of its group."""
        for peer in set(range(self.size)) - {self.rank}:
            with suppress(RuntimeError):
                backend.recv([torch.empty(1)], peer, UNUSED_TAG).wait(timedelta(milliseconds=1))


def _make_gloo(store: Store, rank: int, size: int, address: str, timeout: timedelta) -> Any:
    gloo: Any = dist.ProcessGroupGloo
    options = get_private(gloo, "_Options")()  # the only way to choose the address without the environment
    with ThreadPoolExecutor(1, initializer=_stop_preempting) as thread:  # the device's I/O thread inherits the policy
        set_private(options, "_devices", [thread.submit(gloo.create_device, address).result()])
    set_private(options, "_timeout", timeout)
    return gloo(store, rank, size, options)


def _raise_file_limit(files: int) -> None:
    with suppress(AttributeError, OSError):  # only Linux and FreeBSD have this call
        soft, hard = psutil.Process().rlimit(psutil.RLIMIT_NOFILE)
        if 0 <= soft < files:  # no limit is -1
            psutil.Process().rlimit(psutil.RLIMIT_NOFILE, (files if hard < 0 else min(files, hard), hard))


def _stop_preempting() -> None:
    """Gloo's I/O thread spins while a sender holds a connection's lock, so it must not take that sender's core."""
    with suppress(AttributeError, OSError):  # only Linux has this policy
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _from_bytes(message: bytes) -> Tensor:
    return torch.frombuffer(bytearray(message), dtype=torch.uint8)


def _as_bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


@contextmanager
def _network_errors() -> Iterator[None]:
    try:
        yield
    except torch.OutOfMemoryError, torch.AcceleratorError:
        raise
    except RuntimeError as error:
        # NCCL's own message, which names the cause, is on the last lines before the C++ stack trace.
        lines = str(error).partition("\nException raised from")[0].splitlines()
        raise ExchangeAborted(" ".join(filter(None, map(str.strip, lines)))) from error
