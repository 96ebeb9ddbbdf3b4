"""Copies between the host and an accelerator that go through pinned memory and wait for the device at most once."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import TypeAlias, TypeGuard

import torch
from torch import Tensor

Scalar: TypeAlias = float | Tensor
"""A number, or a tensor of one element that has not been read from its device yet."""

GROUP_STEPS = 15


def read_scalars[K](scalars: Mapping[K, Scalar]) -> dict[K, float]:
    """Return the scalars as floats, with one wait if any of them is on an accelerator."""
    unread = {key: value.detach().reshape(()).double() for key, value in scalars.items() if _is_on_device(value)}
    read = dict(zip(unread, torch.stack(list(unread.values())).tolist(), strict=True)) if unread else {}
    return {key: read[key] if key in read else float(value) for key, value in scalars.items()}


class Backlog[T]:
    """The scalars of consecutive steps, which are read from their device in groups.

    A full group is copied in the background, and awaited only once the next step's kernels are queued. The device thus
    always has work, and each value is known at most GROUP_STEPS steps after its own.
    """

    def __init__(self) -> None:
        self._steps: list[tuple[T, Mapping[str, Scalar]]] = []
        self._sent: list[tuple[T, Mapping[str, Scalar]]] = []
        self._copy: tuple[Tensor, torch.Event] | None = None  # of the tensors in `_sent`

    def add(self, step: T, scalars: Mapping[str, Scalar]) -> Sequence[tuple[T, dict[str, float]]]:
        """Add a step. Return those whose values have become known, in order; on the CPU, this one."""
        known = self._receive()
        self._steps.append((step, scalars))
        if len(self._steps) == 1 and not any(map(_is_on_device, scalars.values())):
            return [*known, *self.drain()]
        if len(self._steps) == GROUP_STEPS:
            self._send()
        return known

    def drain(self) -> Sequence[tuple[T, dict[str, float]]]:
        """Return all remaining steps with their values."""
        known = self._receive()
        self._send()
        return [*known, *self._receive()]

    def _send(self) -> None:
        self._sent = self._steps
        self._steps = []
        tensors = [value for _, scalars in self._sent for value in scalars.values() if _is_on_device(value)]
        if tensors:
            joined = torch.stack([tensor.reshape(()).double() for tensor in tensors])
            on_host = _allocate_on_host(joined.shape, joined.dtype).copy_(joined, non_blocking=True)
            self._copy = on_host, torch.accelerator.current_stream(joined.device).record_event()

    def _receive(self) -> list[tuple[T, dict[str, float]]]:
        sent, self._sent = self._sent, []
        numbers: Iterator[float] = iter(())
        if self._copy is not None:
            (on_host, copied), self._copy = self._copy, None
            copied.synchronize()
            numbers = iter(on_host.tolist())
        return [
            (step, {name: next(numbers) if _is_on_device(value) else float(value) for name, value in scalars.items()})
            for step, scalars in sent
        ]


def _is_on_device(value: Scalar) -> TypeGuard[Tensor]:
    return type(value) not in (float, bool) and isinstance(value, Tensor) and not value.is_cpu  # the first is faster


def copy_to_host[K](tensors: Mapping[K, Tensor]) -> dict[K, Tensor]:
    """Return the tensors on the CPU, with one wait. Those that are on the CPU already are not copied."""
    copies = {
        key: _allocate_on_host(tensor.shape, tensor.dtype) for key, tensor in tensors.items() if not tensor.is_cpu
    }
    keys = [key for key, copy in copies.items() if copy.numel()]
    for key in keys:  # a stream runs its copies in order, so waiting for the last waits for all
        copies[key].copy_(tensors[key].detach(), non_blocking=key != keys[-1])
    return {**tensors, **copies}


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a copy on `device`. A copy to an accelerator does not wait."""
    return pin_for(tensor, device).to(device, copy=True, non_blocking=device.type != "cpu")


def pin_for(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor, or a pinned copy if it has to cross from the host to `device`."""
    if not tensor.is_cpu or device.type == "cpu":
        return tensor
    pinned = _allocate_on_host(tensor.shape, tensor.dtype)
    if not tensor.is_contiguous():  # keep a format such as channels-last, which selects the kernels
        pinned = pinned.as_strided(tensor.shape, torch.empty_like(tensor, device="meta").stride())
    return pinned.copy_(tensor)


def _allocate_on_host(shape: torch.Size, dtype: torch.dtype) -> Tensor:
    """Allocate pinned memory, which torch caches and reuses only after pending copies have ended."""
    return torch.empty(0, dtype=dtype, device="cpu").new_empty(shape, pin_memory=_can_pin())


@cache
def _can_pin() -> bool:
    try:
        torch.empty(0, device="cpu").new_empty(1, pin_memory=True)
    except RuntimeError:  # the backend has no pinned memory
        return False
    return True
