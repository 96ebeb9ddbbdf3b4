"""A module wrapper that runs the task's whole loss inside one forward call."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList, register_parametrization

from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.parameter_and_buffer_lookup import iter_slots

T = TypeVar("T")


class LossModule(nn.Module):
    """A wrapper whose forward pass runs any function of the model.

    Backends gather weights and prepare gradients around `forward`, but a task may call submodules or other methods
    directly. The task's whole loss therefore runs inside this wrapper's `forward`.

    The module is modified: parameters become contiguous and at least 1-D, and only the layout's require gradients.

    Attributes:
        load: A backend that shards weights calls this on all ranks, with the parameters that it shards next.
    """

    def __init__(
        self, module: nn.Module, layout: Layout, load: Callable[[Iterable[nn.Parameter]], None] = lambda _: None
    ) -> None:
        super().__init__()
        self.module, self.load = module, load
        before = dict(module.named_parameters())
        for name, parameter in before.items():
            parameter.data = parameter.data.contiguous()
            parameter.requires_grad_(name not in layout.frozen)
        scalars = [slot for slot in iter_slots(module) if slot.is_parameter and not slot.table[slot.key].dim()]
        for owner, key in dict.fromkeys((slot.owner, slot.key) for slot in scalars):
            register_parametrization(owner, key, _Scalar(), unsafe=True)
        now = {id(parameter): name for name, parameter in self.named_parameters()}
        self._trained = [now[id(before[piece.name])] for piece in layout.pieces]

    def forward(self, compute: Callable[[], T]) -> T:
        return compute()

    def list_trainable(self) -> list[nn.Parameter]:
        """Return the layout's parameters, or the backend's replacements for them."""
        named = dict(self.named_parameters())
        return [named[name] for name in self._trained]


def find_fsdp_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the FSDP units: members of outermost ModuleLists that share no parameter with the rest."""
    listed = [*_iter_list_members(module)]
    uses = _count_parameter_uses(module)
    return [
        block
        for block, times in Counter(listed).items()
        if (own := _count_parameter_uses(block))
        and all(uses[parameter] == times * count for parameter, count in own.items())
    ]


def _iter_list_members(module: nn.Module, in_list: bool = False) -> Iterator[nn.Module]:
    """Yield the members of outermost ModuleLists, including repeats."""
    if isinstance(module, ParametrizationList):
        return
    if in_list and type(module).forward is not nn.Module.forward:
        yield module
        return
    for child in module._modules.values():
        yield from () if child is None else _iter_list_members(child, in_list or isinstance(module, nn.ModuleList))


def _count_parameter_uses(module: nn.Module) -> Counter[int]:
    return Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))


class _Scalar(nn.Module):
    """A parametrization that stores a scalar as a one-element vector."""

    def forward(self, kept: Tensor) -> Tensor:
        return kept.reshape(())

    def right_inverse(self, scalar: Tensor) -> Tensor:
        return scalar.reshape(1)
