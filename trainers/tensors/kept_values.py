"""Values that a worker keeps on its GPU between work items. They are a cache: all work can do without them."""

from __future__ import annotations

from collections.abc import Hashable, Iterable

import torch
from torch import Tensor

from ripieno.trainers.devices import get_memory_bytes
from ripieno.trainers.tensors.device_transfer import copy_to_device, copy_to_host
from ripieno.trainers.tensors.safetensors_encoding import Tensors

JOINED_BYTES = 1 << 16
"""Up to this size, the launch of a tensor's copy takes longer than the copy."""

UPDATES_SHARE = 0.25
"""The part of a GPU's memory that the updates of a round may take. Further ones wait on the host."""


class KeyedValue(dict[str, Tensor]):
    """A value on the host. Values with equal keys have equal contents; by default no other value has the key."""

    def __init__(self, tensors: Tensors, key: Hashable = None) -> None:
        super().__init__(tensors)
        self.key = object() if key is None else key


class KeptValues:
    """One value for each role, such as the global weights, and the updates that a round's server step will read.

    Attributes:
        is_allowed: False once memory has run out with the present model. Nothing goes to the device then.
    """

    def __init__(self) -> None:
        self.is_allowed = True
        self._is_in_use = False  # the running work may also hold tensors that it has got from here
        self._model: object = None
        self._values: dict[str, tuple[Hashable, Tensors]] = {}  # by role
        self._base: Hashable = None  # the key of the weights that the updates started from
        self._updates: dict[bytes, Tensors] = {}
        self._update_bytes = 0  # on the device

    def select_model(self, arguments: object) -> None:
        """Begin a work item with these model arguments. What belongs to another model is dropped."""
        if arguments != self._model:
            self._model = arguments
            self._values.clear()
            self.drop_updates()
            self._is_in_use = False
            self.is_allowed = True

    def give_up(self) -> bool:
        """Free the device after a lack of memory. Return whether work that starts again will have more room."""
        if not self._is_in_use:
            return False
        self._is_in_use = False
        self.is_allowed = False
        self._values.clear()
        self._updates = {name: _copy_to_pageable(update) for name, update in self._updates.items()}
        self._update_bytes = 0
        return True

    def claim(self, device: torch.device) -> bool:
        """Return whether work may hold tensors on the device that it could also hold on the host."""
        if device.type == "cpu" or not self.is_allowed:
            return False
        self._is_in_use = True
        return True

    # -- one value for each role --------------------------------------------------------------------------------------

    def find(self, role: str, value: Tensors) -> Tensors:
        """Return the value, with those of its tensors that are kept on the device. They must not be modified."""
        if isinstance(value, KeyedValue) and role in self._values:
            key, on_device = self._values[role]
            if key == value.key:
                return {**value, **on_device}
        return value

    def upload(
        self, role: str, value: Tensors, device: torch.device, vectors: Iterable[str], buffers: Iterable[str] = ()
    ) -> Tensors:
        """Do as `find`, after moving the named tensors to the device if they may be there.

        Args:
            vectors: Each gets memory of its own, since a kernel's rounding may depend on the alignment.
            buffers: These are only copied from; see `copy_joined`.
        """
        found = self.find(role, value)
        apart = [name for name in vectors if found[name].is_cpu]
        joined = {name: found[name] for name in buffers if found[name].is_cpu}
        if not (apart or joined) or not self.claim(device):
            return found
        if found is value:
            self.drop(role)  # first, so that the old and the new value never take memory together
        found = {
            **found,
            **{name: copy_to_device(found[name], device) for name in apart},
            **copy_joined(joined, device),
        }
        if isinstance(value, KeyedValue):
            self._values[role] = value.key, {name: tensor for name, tensor in found.items() if not tensor.is_cpu}
        return found

    def download(self, role: str, value: Tensors) -> Tensors:
        """Return an output on the host, and keep its tensors on the device for the work item that reads it next."""
        on_device = {name: tensor for name, tensor in value.items() if not tensor.is_cpu}
        if not on_device:
            return value
        on_host = KeyedValue(download_joined(value))
        if self.claim(next(iter(on_device.values())).device):
            self._values[role] = on_host.key, on_device
        return on_host

    def take(self, role: str, value: Tensors) -> Tensors:
        """Do as `find`, for a caller that modifies the tensors on the device. The role has no value afterwards."""
        found = self.find(role, value)
        self.drop(role)
        return found

    def drop(self, role: str) -> None:
        self._values.pop(role, None)

    def rename(self, output: Tensors, key: Hashable) -> None:
        """Give an output of `download` the key that it will have as an input."""
        if isinstance(output, KeyedValue):
            for role, (old, on_device) in self._values.items():
                if old == output.key:
                    self._values[role] = key, on_device

    # -- the updates of a round ---------------------------------------------------------------------------------------

    def keep_update(self, base: Tensors, name: bytes, update: Tensors) -> None:
        """Keep an update of the weights `base`, in place of those of earlier weights."""
        if not isinstance(base, KeyedValue):
            return
        if base.key != self._base:
            self.drop_updates()
            self._base = base.key
        on_device = [tensor for tensor in update.values() if not tensor.is_cpu]
        size_bytes = sum(tensor.nbytes for tensor in on_device)
        if on_device and not self.reserve_update(size_bytes, on_device[0].device):
            update = _copy_to_pageable(update)
        self._updates[name] = update

    def find_update(self, base: Tensors, name: bytes) -> Tensors | None:
        is_present = isinstance(base, KeyedValue) and base.key == self._base
        return self._updates.get(name) if is_present else None

    def reserve_update(self, size_bytes: int, device: torch.device) -> bool:
        """Return whether the device has room for one more update, and count it until `drop_updates`."""
        if not self.claim(device) or self._update_bytes + size_bytes > UPDATES_SHARE * get_memory_bytes(device):
            return False
        self._update_bytes += size_bytes
        return True

    def drop_updates(self) -> None:
        self._updates.clear()
        self._update_bytes = 0


def copy_joined(tensors: Tensors, device: torch.device) -> dict[str, Tensor]:
    """Return contiguous copies on a device, without a wait. Small tensors of one dtype share one copy's memory."""
    groups = _group_small(tensors)
    return _split(tensors, groups, [_copy_group(tensors, names, device) for names in groups])


def download_joined(tensors: Tensors) -> dict[str, Tensor]:
    """Do as `copy_to_host`, with one copy for the small tensors of each dtype."""
    groups = _group_small({name: tensor for name, tensor in tensors.items() if not tensor.is_cpu})
    if not groups:
        return dict(tensors)
    flats = copy_to_host({number: _join(tensors, names) for number, names in enumerate(groups)})
    return _split(tensors, groups, flats.values())


def _group_small(tensors: Tensors) -> list[list[str]]:
    groups: dict[Hashable, list[str]] = {}
    for name, tensor in tensors.items():
        groups.setdefault((tensor.dtype, tensor.is_cpu) if tensor.nbytes <= JOINED_BYTES else name, []).append(name)
    return list(groups.values())


def _join(tensors: Tensors, names: list[str]) -> Tensor:
    """Return the named tensors as one vector, which for a single one is a view."""
    flat: Tensor = torch._utils._flatten_dense_tensors([tensors[name] for name in names])
    return flat


def _copy_group(tensors: Tensors, names: list[str], device: torch.device) -> Tensor:
    flat = _join(tensors, names)
    is_copy = len(names) > 1 and flat.device.type == device.type
    return flat if is_copy else copy_to_device(flat, device)


def _split(tensors: Tensors, groups: list[list[str]], flats: Iterable[Tensor]) -> dict[str, Tensor]:
    """Return the tensors, with views of each group's vector in place of its members."""
    result = dict(tensors)
    for names, flat in zip(groups, flats, strict=True):
        views = torch._utils._unflatten_dense_tensors(flat, [tensors[name] for name in names])
        for name, view in zip(names, views, strict=True):
            result[name] = view if view.numel() else view.view(tensors[name].shape)  # torch flattens an empty one
    return result


def _copy_to_pageable(tensors: Tensors) -> Tensors:
    """Return the tensors on the host. Torch would never give pinned memory back."""
    return {name: tensor.cpu() for name, tensor in tensors.items()}
