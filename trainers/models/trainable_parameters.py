"""A model's trainable parameters: filled from a flat tensor, or turned into views of one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ripieno.trainers.tensors.checksums import find_first_difference, sum_bits, view_words
from ripieno.trainers.tensors.device_transfer import Scalar, pin_for
from ripieno.trainers.tensors.safetensors_encoding import find_first_mismatch

CPU_ALIGNMENT, DEVICE_ALIGNMENT = 64, 256
"""Bytes. Kernels are chosen by the alignment of their operands up to these, and different kernels round differently."""


class TrainedParameters:
    """The parameters, and the memory in which each is stored between passes (its home).

    A home always has the strides and the alignment of the original storage, so results equal a plain loop's.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], device: torch.device) -> None:
        self.parameters, self._device = parameters, device
        self._offsets = [_get_offset(p) for p in parameters]
        self._movable = [
            not offset % p.element_size() and p.is_contiguous() and is_sole_user(p)
            for p, offset in zip(parameters, self._offsets, strict=True)
        ]
        self._sizes = [parameter.numel() for parameter in parameters]
        self._shared: Tensor | None = None
        self._views: set[int] = set()  # indices of the storages that are views of `_shared`
        self._copies: tuple[list[Tensor], list[Tensor]] = [], []  # the other storages, and their parts of it
        self._version: object = None
        self._sums: Tensor | None = None  # checksums of the loaded values, unless they can be compared directly
        self._set_storages([parameter.detach() for parameter in parameters])

    def load(
        self, flat: Tensor, version: object = None, sums: Tensor | None = None, *, is_watched: bool = True
    ) -> None:
        """Give the parameters the values of `flat` [P].

        Args:
            version: If given, `flat` is on the device, and the parameters become views of it where possible. Pass
                another object whenever `flat` was updated.
            sums: With `version`, the `sum_bits` of the parameters in `flat`, if they are known.
            is_watched: False saves the checksums, without which `find_modified` has to compare on the host.
        """
        if version is None:
            self.unshare()
        elif flat is not self._shared:
            self._share(flat)
        for parameter, storage, address in zip(self.parameters, self.storages, self._addresses, strict=True):
            if parameter.data_ptr() != address:
                parameter.data = storage
        into, sources = self._pair_copies(flat) if version is None else self._copies
        if into:
            torch._foreach_copy_(into, sources, non_blocking=self._device.type != "cpu")
        if version is None or version is not self._version:  # else a modification of `flat` would become the reference
            if not self._views and (self._device.type == "cpu" or not is_watched):
                self._sums = None
            else:
                self._sums = self._sum_bits() if sums is None else sums
        self._version = version

    def follow(self, flat: Tensor) -> bool:
        """Take over an in-place update of the shared `flat`, without new checksums. False: it is not the shared one."""
        if flat is not self._shared:
            return False
        self.load(flat, self._version)
        return True

    def align(self, flat: Tensor) -> Tensor:
        """Return `flat`, or on the CPU a copy of it that more parameters can be views of.

        Parameters that map a checkpoint, as those of `from_pretrained` do, are not aligned as a new tensor is.
        """
        shared, start = Counter({_get_offset(flat): 0}), 0  # number of elements aligned by each offset of `flat`
        for size, offset, movable in zip(self._sizes, self._offsets, self._movable, strict=True):
            shared[(offset - start) % CPU_ALIGNMENT] += size * movable
            start += size * flat.element_size()
        ((best, _),) = shared.most_common(1)
        is_useful = flat.is_cpu and best != _get_offset(flat) and not best % 8  # else `sum_bits` would copy
        return _copy_at(flat, best) if is_useful else flat

    def unshare(self) -> None:
        """Give every parameter its own memory again, with the same values."""
        if self._views:
            self._set_storages(self._copy_storages(self._views))
        self._shared, self._views = None, set()
        self._copies = [], []

    def flatten(self) -> list[Tensor]:
        """Return each parameter's current data, flattened."""
        return [
            row if row is not None and parameter.data_ptr() == address else parameter.detach().reshape(-1)
            for parameter, address, row in zip(self.parameters, self._addresses, self._rows, strict=True)
        ]

    def find_modified(self, flat: Tensor) -> Scalar:
        """Return the index of the first parameter that was modified since `load(flat)`, or -1."""
        if self._sums is not None:
            return find_first_difference(self._sum_bits(), self._sums)
        rows = self.flatten()
        number = find_first_mismatch(rows if self._device.type == "cpu" else (row.cpu() for row in rows), flat.cpu())
        return -1 if number is None else number

    def find_reshaped(self) -> int | None:
        """Return the index of the first parameter whose shape or dtype has changed."""
        for number, (parameter, storage, address) in enumerate(
            zip(self.parameters, self.storages, self._addresses, strict=True)
        ):
            if parameter.data_ptr() != address and (parameter.shape, parameter.dtype) != (storage.shape, storage.dtype):
                return number
        return None

    def _sum_bits(self) -> Tensor:
        rows = zip(self.flatten(), self._rows, self._words, strict=True)
        return sum_bits(words if row is home and words is not None else row for row, home, words in rows)

    def _share(self, flat: Tensor) -> None:
        parts = flat.split_with_sizes(self._sizes)
        views = {n for n, part in enumerate(parts) if self._movable[n] and _get_offset(part) == self._offsets[n]}
        storages = self._copy_storages(self._views - views)
        for number in views:
            storages[number] = parts[number].as_strided(storages[number].shape, storages[number].stride())
        self._set_storages(storages)
        self._shared, self._views = flat, views
        self._copies = self._pair_copies(flat)

    def _pair_copies(self, flat: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        """Return the storages that are not views of `flat`, and their parts of it."""
        into, sources = [], []
        parts = pin_for(flat, self._device).split_with_sizes(self._sizes)
        for number, (storage, row, part) in enumerate(zip(self.storages, self._rows, parts, strict=True)):
            if number not in self._views:
                into.append(storage if row is None else row)
                sources.append(part.view(storage.shape) if row is None else part)
        return into, sources

    def _set_storages(self, storages: list[Tensor]) -> None:
        for parameter, storage in zip(self.parameters, storages, strict=True):
            parameter.data = storage
        self.storages, self._addresses = storages, [storage.data_ptr() for storage in storages]
        self._rows = [storage.view(-1) if storage.is_contiguous() else None for storage in storages]
        self._words = [None if row is None else view_words(row) for row in self._rows]

    def _copy_storages(self, indices: set[int]) -> list[Tensor]:
        return [
            _copy_at(storage, self._offsets[n]) if n in indices else storage for n, storage in enumerate(self.storages)
        ]


def is_aligned(tensor: Tensor) -> bool:
    """Return whether a tensor is aligned like a new one."""
    return not _get_offset(tensor)


def _get_offset(tensor: Tensor) -> int:
    """Return the bytes since the last aligned address. On an accelerator, every allocation is aligned."""
    if tensor.is_cpu:
        return tensor.data_ptr() % CPU_ALIGNMENT
    return int(tensor.storage_offset()) * tensor.element_size() % DEVICE_ALIGNMENT


def _copy_at(tensor: Tensor, offset_bytes: int) -> Tensor:
    """Return a copy of a contiguous tensor that begins this far after an aligned address."""
    skipped = offset_bytes // tensor.element_size()
    memory = tensor.new_empty(skipped + tensor.numel())
    return memory.as_strided(tensor.shape, tensor.stride(), skipped).copy_(tensor)


def is_sole_user(parameter: nn.Parameter) -> bool:
    """Return False if another tensor uses the parameter's memory, and would go stale if the parameter moved."""
    storage = parameter.untyped_storage()
    try:
        return bool(torch._C._storage_Use_Count(storage._cdata) <= 2)  # 2 = the parameter and `storage`
    except AttributeError, TypeError:  # private API; callers then leave the parameter where it is
        return False
