"""The weights of PyTorch's layers that stack several matrices, such as attention's query, key and value."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from torch import nn
from torch.nn.modules.conv import _ConvNd
from torch.nn.utils.parametrize import is_parametrized

GROUPED = "grouped"
GATES = {"LSTM": 4, "GRU": 3}
_RECURRENT = re.compile(r"(weight|bias)_(ih|hh)(_l(?P<layer>\d+))?(_reverse)?")
_PACKING_TYPES = ("MultiheadAttention", "LSTM", "GRU", "RNN", "LSTMCell", "GRUCell")


class Packing(NamedTuple):
    """The division of a parameter into blocks, each of which is sliced by itself.

    Attributes:
        blocks: The number of blocks along each of its first dimensions.
        kind: Parameters share weights only with those of the same kind.
    """

    blocks: tuple[int, ...] = ()
    kind: str = ""

    def unpack(self, shape: Sequence[int]) -> tuple[int, ...]:
        """Return the shape in which each divided dimension is two: the block, and the position within it."""
        divided = [part for count, size in zip(self.blocks, shape, strict=False) for part in (count, size // count)]
        return (*divided, *shape[len(self.blocks) :])

    def pack(self, shape: Sequence[int]) -> tuple[int, ...]:
        """Return the parameter's shape; the inverse of `unpack`."""
        divided = 2 * len(self.blocks)
        return (*(shape[index] * shape[index + 1] for index in range(0, divided, 2)), *shape[divided:])


def find_packing(owner: nn.Module | None, leaf: str, shape: Sequence[int]) -> Packing:
    """Return the packing of the parameter `leaf` of a layer. That of most parameters is empty."""
    packing = _look_up_packing(owner, leaf)
    fits = len(packing.blocks) <= len(shape) and not any(map(int.__mod__, shape, packing.blocks))
    return packing if fits else Packing()


def _look_up_packing(owner: nn.Module | None, leaf: str) -> Packing:
    if isinstance(owner, nn.MultiheadAttention) and leaf in ("in_proj_weight", "in_proj_bias"):
        return Packing((3,), "packed")
    if isinstance(owner, _ConvNd) and owner.groups > 1 and leaf in ("weight", "bias"):
        return Packing((owner.groups,), "depthwise" if owner.groups == owner.in_channels else GROUPED)
    if isinstance(owner, nn.LSTMCell | nn.GRUCell) and _RECURRENT.fullmatch(leaf):
        return Packing((GATES["LSTM" if isinstance(owner, nn.LSTMCell) else "GRU"],), "packed")
    if isinstance(owner, nn.RNNBase) and (match := _RECURRENT.fullmatch(leaf)):
        gates = GATES.get(owner.mode, 1)
        if leaf.startswith("weight_ih") and int(match["layer"] or 0):  # its input has both directions
            return Packing((gates, 1 + owner.bidirectional), "packed")
        return Packing((gates,), "packed")
    return Packing()


def explain_unsliceable(layer: nn.Module) -> str:
    """Return why the blocks of a layer's weights cannot be found, or "" if they can or it has none."""
    if (scripted := getattr(layer, "original_name", "")) in _PACKING_TYPES:
        return f"a scripted {scripted}"
    is_grouped = isinstance(layer, _ConvNd) and 1 < layer.groups < layer.in_channels
    if not (is_grouped or isinstance(layer, nn.MultiheadAttention | nn.RNNBase | nn.LSTMCell | nn.GRUCell)):
        return ""
    # weight_norm, spectral_norm and pruning may instead replace a parameter by a plain attribute
    plain = [name for name, value in vars(layer).items() if hasattr(value, "requires_grad")]
    replaced = [*getattr(layer, "parametrizations", ())] if is_parametrized(layer) else plain
    names = [name for name in replaced if _look_up_packing(layer, name).blocks]
    return f"a {type(layer).__name__} whose {names[0]} is reparametrized" if names else ""
