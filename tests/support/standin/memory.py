"""Stand-in tensors: ordinary PrivateUse1 tensors whose storage points into the memory of a CPU storage."""

from __future__ import annotations

import os
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from tests.support.standin.device_state import NAME, get_device, state
from tests.support.standin.streams import RACES, Accesses, Stream

_CPU_KEYS = torch.DispatchKeySet(torch.DispatchKey.CPU)
_SET = torch.ops.aten.set_.source_Storage_storage_offset


class Allocation:
    """The CPU storage behind a device storage. It counts as allocated until the device storage is freed."""

    size_bytes = 0

    def __init__(self, host: UntypedStorage) -> None:
        self.host = host
        self.accesses = Accesses(host.nbytes()) if RACES in os.environ else None
        self.resize(host.nbytes())

    def resize(self, size_bytes: int) -> None:
        state.allocate(size_bytes - self.size_bytes)
        self.size_bytes = size_bytes

    def __del__(self, allocate: Any = state.allocate) -> None:  # bound early, for the interpreter's exit
        allocate(-self.size_bytes)


def wrap_storage(host: UntypedStorage) -> UntypedStorage:
    storage: Any = torch._C._construct_storage_from_data_pointer(host.data_ptr(), get_device(), host.nbytes())
    storage.allocation = Allocation(host)
    return storage


def get_allocation(storage: UntypedStorage) -> Allocation:
    return vars(storage)["allocation"]


def track(tensor: Tensor, *, writes: bool) -> Tensor:
    """Check and record a use of the tensor on the current stream."""
    if not tensor.is_cpu and (accesses := get_allocation(tensor.untyped_storage()).accesses) and tensor.numel():
        first, width = int(tensor.storage_offset()), tensor.element_size()
        last = first + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        accesses.add(first * width, (last + 1) * width, writes=writes)
    return tensor


def record_stream(tensor: Tensor, stream: Stream) -> None:
    if accesses := get_allocation(tensor.untyped_storage()).accesses:
        accesses.recorded.add(stream)


def set_storage(tensor: Tensor, storage: UntypedStorage, offset: int, size: Any, stride: Any = ()) -> Tensor:
    """`Tensor.set_`. The CPU's kernel only changes metadata."""
    _SET.redispatch(_CPU_KEYS, tensor, storage, offset, size, stride)
    return tensor


def view_on_device(host: Tensor, storage: UntypedStorage, into: Tensor | None = None) -> Tensor:
    """Return a device tensor over `storage` with the layout of `host`."""
    into = torch._C._acc.create_empty_tensor((0,), host.dtype) if into is None else into
    return _copy_lazy_flags(host, set_storage(into, storage, int(host.storage_offset()), host.shape, host.stride()))


def view_on_host(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares the memory of `tensor`."""
    if tensor.is_cpu:
        return tensor
    host = get_allocation(tensor.untyped_storage()).host
    empty = torch.empty(0, dtype=tensor.dtype, device="cpu")
    view = set_storage(empty, host, int(tensor.storage_offset()), tensor.shape, tensor.stride())
    return _copy_lazy_flags(tensor, view)


def _copy_lazy_flags(source: Tensor, view: Tensor) -> Tensor:
    """Conjugation and negation are flags of a view, not changes of its memory."""
    torch._C._set_conj(view, source.is_conj())
    torch._C._set_neg(view, source.is_neg())
    return view


def patch_storage_methods() -> None:
    """Replace the methods that need a C++ allocator, which a Python backend cannot register.

    FSDP frees a gathered parameter by resizing its storage to 0 and back. Here that only changes the accounting.
    """

    def patch(name: str, on_device: Any) -> None:
        original = getattr(UntypedStorage, name)

        def method(storage: UntypedStorage, *args: Any) -> Any:
            if "allocation" in vars(storage):
                return on_device(get_allocation(storage), *args)
            return original(storage, *args)

        setattr(UntypedStorage, name, method)

    patch("resize_", Allocation.resize)
    patch("size", lambda allocation: allocation.size_bytes)
    patch("clone", lambda allocation: wrap_storage(allocation.host.clone()))  # for copy.deepcopy
    patch("cpu", lambda allocation: allocation.host.clone())  # for torch.save

    def restore(storage: UntypedStorage, location: str) -> UntypedStorage | None:
        return wrap_storage(storage) if location.startswith(NAME) else None

    torch.serialization.register_package(1, lambda storage: None, restore)  # for torch.load
