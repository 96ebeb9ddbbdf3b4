"""A user's model as engines need it: one module whose forward pass is all that is done with it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import TypeVar

from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList, register_parametrization

from trainers.weights.layout import Layout
from trainers.weights.places import places_of

T = TypeVar("T")


class Whole(nn.Module):
    """Engines gather weights and prepare for gradients around `forward`, and a task need not call the model's: it may
    take parts of it, or call other methods. So its whole loss is the forward pass here, of the model as it made it.

    module: is changed, so that all parameters are contiguous and have a dimension, and only those of the layout learn.
    """

    def __init__(self, module: nn.Module, layout: Layout) -> None:
        super().__init__()
        self.module = module
        before = dict(module.named_parameters())
        for name, parameter in before.items():
            parameter.data = parameter.data.contiguous()
            parameter.requires_grad_(name not in layout.frozen)
        scalars = [place for place in places_of(module) if place.is_parameter and not place.table[place.key].dim()]
        for owner, key in dict.fromkeys((place.owner, place.key) for place in scalars):
            register_parametrization(owner, key, _Scalar(), unsafe=True)
        now = {id(parameter): name for name, parameter in self.named_parameters()}
        self._trained = [now[id(before[piece.name])] for piece in layout.pieces]

    def forward(self, do: Callable[[], T]) -> T:
        return do()

    def trained(self) -> list[nn.Parameter]:
        """Those of the layout, or what an engine has put in their places."""
        named = dict(self.named_parameters())
        return [named[name] for name in self._trained]


def blocks_of(module: nn.Module) -> list[nn.Module]:
    """What FSDP has whole at a time: the modules of each ModuleList that is in no other, unless they share a parameter
    with the rest."""
    listed = [*_listed(module)]
    uses = _uses(module)
    return [
        block
        for block, times in Counter(listed).items()
        if (own := _uses(block)) and all(uses[parameter] == times * count for parameter, count in own.items())
    ]


def _listed(module: nn.Module, in_list: bool = False) -> Iterator[nn.Module]:
    """One that stands in a list several times, so many times."""
    if isinstance(module, ParametrizationList):
        return
    if in_list and type(module).forward is not nn.Module.forward:
        yield module
        return
    for child in module._modules.values():
        yield from () if child is None else _listed(child, in_list or isinstance(module, nn.ModuleList))


def _uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))


class _Scalar(nn.Module):
    """Kept as a vector of one number."""

    def forward(self, kept: Tensor) -> Tensor:
        return kept.reshape(())

    def right_inverse(self, scalar: Tensor) -> Tensor:
        return scalar.reshape(1)
