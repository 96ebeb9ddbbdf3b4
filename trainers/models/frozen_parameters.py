"""A model's frozen parameters, which move to the device once and are checked there."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.tensors.checksums import find_first_difference, sum_bits
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits

BASE_BYTES = 16 << 20
"""From this size, frozen parameters are a base: they exist only in the model, and not again on the host."""


class FrozenParameters:
    """Frozen parameters, and the values that `Task.model` gave them.

    A parameter without a copy holds the only instance of its value. It gets a copy before weights override it. If it is
    modified instead, which is rare, the copy comes from building the model again.

    If all have copies and are on the CPU, they are compared with those. Otherwise checksums reveal a modification.

    Args:
        rebuild: Returns the tensors of the same model, newly built.
    Attributes:
        parameters: By name.
        copies: The original values on the host, for some or all names.
        verified: Set by the owner once `find_modified` has found nothing, which saves the next `load` a wait.
    """

    def __init__(
        self, parameters: Tensors, copies: Tensors, device: torch.device, rebuild: Callable[[], Tensors] = dict
    ) -> None:
        self.parameters, self.copies, self.verified = parameters, dict(copies), True
        self._device, self._rebuild = device, rebuild
        self._sources = {name: copies[name] for name in parameters if name in copies}  # what each parameter equals
        self._numbers = {name: number for number, name in enumerate(parameters)}
        self._lent: WeakValueDictionary[str, Tensor] = WeakValueDictionary()  # so that all readers share one copy
        is_compared = device.type == "cpu" and len(self._sources) == len(parameters)
        self._sums = None if is_compared else sum_bits(parameters.values())
        self._held: Tensors | None = None  # the loaded overrides, while the checksums are deferred
        self._overrides: Tensors = {}
        self._is_modified_in_use = False

    def run_checking_once[T](self, work: Callable[[], T]) -> T:
        """Return `work()`, with one checksum at its end for all of its `load` and `find_modified`. Call after `load`.

        If that finds a modification, the work is repeated with all checks, as is all later work.
        """
        if self._sums is None or self._is_modified_in_use or self._held is not None:
            return work()
        self._held = self._overrides
        try:
            result = work()
        finally:
            self._end_deferral()
        return work() if self._is_modified_in_use else result

    def _end_deferral(self) -> None:
        if self._held is not None:
            self._held, self.verified = None, False
            self._is_modified_in_use = bool(self._list_modified())
            self.verified = not self._is_modified_in_use

    def read(self, name: str) -> Tensor:
        """Return an original value on the host. It must not be modified."""
        if name in self.copies:
            return self.copies[name]
        assert self._sums is not None
        parameter = self.parameters[name]
        if bool(sum_bits([parameter])[0] != self._sums[self._numbers[name]]):
            self._recover(self._list_modified())
            return self.copies[name]
        if parameter.is_cpu:
            return parameter.detach().contiguous()
        if (lent := self._lent.get(name)) is None:
            lent = self._lent[name] = parameter.detach().cpu().contiguous()
        return lent

    def load(self, overrides: Tensors) -> None:
        """Give the parameters these host values, and the others their original ones. Only those that differ move."""
        if (held := self._held) is not None:
            if held.keys() == overrides.keys() and all(held[name] is overrides[name] for name in held):
                return
            self._end_deferral()
        stale = set() if self._sums is None or self.verified else self._list_modified()
        self._recover(stale)
        self.copies |= {name: self.read(name) for name in overrides if name not in self.copies}
        sources = {name: overrides.get(name, copy) for name, copy in self.copies.items() if name in self.parameters}
        present = self.parameters if self._sums is None else self._sources
        stale |= {name for name in sources if name not in present or not same_bits(present[name], sources[name])}
        for name in stale:
            self.parameters[name].data = sources[name].to(self._device, copy=True)
        if stale and self._sums is not None:
            self._sums = sum_bits(self.parameters.values())
        self._sources, self._overrides = sources, overrides
        self.verified = False

    def find_modified(self) -> Scalar:
        """Return the index of the first parameter that was modified since `load`, or -1."""
        if self._held is not None:
            return -1
        if self._sums is not None:
            return find_first_difference(sum_bits(self.parameters.values()), self._sums)
        pairs = enumerate(self.parameters.items())
        return next((number for number, (name, tensor) in pairs if not same_bits(tensor, self._sources[name])), -1)

    def _list_modified(self) -> set[str]:
        assert self._sums is not None
        flags = (sum_bits(self.parameters.values()) != self._sums).tolist()
        return {name for name, flag in zip(self.parameters, flags, strict=True) if flag}

    def _recover(self, modified: Collection[str]) -> None:
        """Give these parameters copies of their original values. Raises ModelUnsupported."""
        lost = [name for name in modified if name not in self.copies]
        built = self._rebuild() if lost else {}
        for name in lost:
            assert self._sums is not None
            original = copy_value(built[name])
            if int(sum_bits([original])[0]) != int(self._sums[self._numbers[name]]):
                raise ModelUnsupported(
                    f"the frozen parameter {name} was modified, and Task.model builds it differently now; restore "
                    "the files that it reads"
                )
            self.copies[name] = original


def copy_value(tensor: Tensor) -> Tensor:
    """Return a contiguous copy on the host."""
    return tensor.detach().to("cpu", copy=True).contiguous()


def list_uncopied(module: nn.Module, frozen: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the frozen parameters that need no copy. There are none unless they are a base.

    Those of `list_self_modifying` keep their copies.
    """
    changing = list_self_modifying(module)
    plain = {name: tensor for name, tensor in frozen.items() if name not in changing}
    return set(plain) if sum(tensor.nbytes for tensor in plain.values()) >= BASE_BYTES else set()


def list_self_modifying(module: nn.Module) -> set[str]:
    """Return the parameters of layers with their own `train`, which may merge weights in it, as those of loralib do."""
    changing = {id(p) for layer in module.modules() if _has_own_train(layer) for p in layer.parameters()}
    return {name for name, p in module.named_parameters(remove_duplicate=False) if id(p) in changing}


def _has_own_train(layer: nn.Module) -> bool:
    return "train" in vars(layer) or not type(layer).train.__module__.startswith(("torch.", "transformers."))
