"""A model's frozen parameters, which move to the device once and are checked there."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from ripieno.trainers.tensors.checksums import find_first_difference, sum_bits
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.tensors.safetensors_encoding import same_bits


class FrozenParameters:
    """Frozen parameters and the host tensors that they must equal.

    On the CPU they are compared with those tensors. On an accelerator they are compared with their own checksums.

    Attributes:
        parameters: By name.
        verified: Set by the owner once `find_modified` has found nothing, which saves the next `load` a wait.
    """

    def __init__(self, parameters: Mapping[str, Tensor], sources: Mapping[str, Tensor], device: torch.device) -> None:
        self.parameters, self.verified = parameters, True
        self._sources, self._device = {name: sources[name] for name in parameters}, device
        self._sums = None if device.type == "cpu" else sum_bits(parameters.values())

    def load(self, sources: Mapping[str, Tensor]) -> None:
        """Copy in those host tensors that differ from their parameters."""
        if self._sums is None:
            stale = {name for name, parameter in self.parameters.items() if not same_bits(parameter, sources[name])}
        else:
            stale = {name for name, source in self._sources.items() if not same_bits(source, sources[name])}
            if not self.verified:
                modified = (sum_bits(self.parameters.values()) != self._sums).tolist()
                stale.update(name for name, flag in zip(self.parameters, modified, strict=True) if flag)
        for name in stale:
            self.parameters[name].data = sources[name].to(self._device, copy=True)
        if stale and self._sums is not None:
            self._sums = sum_bits(self.parameters.values())
        self._sources, self.verified = {name: sources[name] for name in self.parameters}, False

    def find_modified(self) -> Scalar:
        """Return the index of the first parameter that was modified since `load`, or -1."""
        if self._sums is not None:
            return find_first_difference(sum_bits(self.parameters.values()), self._sums)
        pairs = enumerate(self.parameters.items())
        return next((number for number, (name, tensor) in pairs if not same_bits(tensor, self._sources[name])), -1)
