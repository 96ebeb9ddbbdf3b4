"""The part of a wrapped model's state that a new rank needs: all but the frozen parameters that it has already."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from torch import Tensor, nn

from ripieno.orchestrator.errors import LoopError
from ripieno.trainers.tensors.checksums import sum_bits

SMALL_BYTES = 1 << 24
"""Frozen parameters up to this total size travel anyway, so that a new rank may have initialized them differently."""


class ModuleState:
    """Stands for a module among the registered objects.

    Args:
        differing: The IDs of the parameters that differed between ranks before they were made equal.
    """

    def __init__(self, module: nn.Module, differing: Collection[int] = ()) -> None:
        self._module = module
        named = module.named_parameters(remove_duplicate=False)
        self._frozen = [name for name, parameter in named if not parameter.requires_grad]
        parameters = {name: module.get_parameter(name) for name in self._frozen}
        is_large = sum(parameter.nbytes for parameter in parameters.values()) > SMALL_BYTES
        self._initial = {  # the checksums of those that every process builds alike
            name: _sum(parameter)
            for name, parameter in parameters.items()
            if is_large and id(parameter) not in differing
        }

    def state_dict(self) -> dict[str, Any]:
        unchanged = [name for name, value in self._initial.items() if _sum(self._module.get_parameter(name)) == value]
        state = self._module.state_dict()
        frozen = set(self._frozen)
        for key in list(state):
            if _is_below(key, frozen):  # a quantized parameter saves its scales like this, and cannot load them
                del state[key]
        for name in unchanged:
            state.pop(name, None)
        return {"state": state, "initial": self._initial, "unchanged": unchanged}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Raises LoopError if a frozen parameter that did not travel has another value here."""
        self._module.load_state_dict(saved["state"], strict=False)
        self._initial = saved["initial"]
        for name in saved["unchanged"]:
            if _sum(self._module.get_parameter(name)) != self._initial[name]:
                raise LoopError(
                    f"the frozen parameter {name} of this rank differs from its peer's. Load or initialize it in the "
                    "same way at every start of the script."
                )


def _is_below(key: str, names: Collection[str]) -> bool:
    parts = key.split(".")
    return any(".".join(parts[:length]) in names for length in range(1, len(parts)))


def _sum(parameter: Tensor) -> int:
    return int(sum_bits([parameter.detach()]))
