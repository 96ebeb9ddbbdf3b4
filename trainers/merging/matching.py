"""Git Re-Basin: the units of one network in the order in which they are most like those of another."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from trainers.merging.symmetries import Followed
from trainers.numbers.tensors import Tensors

SWEEPS = 100
"""At most; a few are enough."""

GAIN = 1e-9
"""Of the likeness of two units, the least for which units change places once more."""


@dataclass(frozen=True, slots=True)
class Orders:
    """Which units of a model may change places together.

    parts: the lengths into which the axes of each tensor are parted. factors: what runs along each part, by number;
        what runs along one factor changes places in all tensors at once. units: how many there are along each factor
        that is free to do so.
    """

    parts: Mapping[str, Sequence[int]]
    factors: Mapping[str, Sequence[int]]
    units: Mapping[int, int]


def orders_of(tensors: Mapping[str, Tensor], compute: Callable[[], object]) -> Orders:
    """Of a model's own tensors, seen while it computes. What `compute` returns keeps its order."""
    with sdpa_kernel(SDPBackend.MATH), Followed(tensors) as seen:  # attention as products of matrices, not as one
        seen.fix(compute())
    known = seen.factors
    factors = {name: [factor for axis in seen.axes(own) for factor in known.now(axis)] for name, own in tensors.items()}
    parts = {name: [known.size(factor) for factor in own] for name, own in factors.items()}
    free = sorted({factor for own in factors.values() for factor in own if not known.is_fixed(factor)})
    return Orders(parts, factors, {factor: known.size(factor) for factor in free if known.size(factor)})


def matched(orders: Orders, weights: Tensors, to: Tensors, by: Set[str]) -> Tensors:
    """The same network as `weights`, its units in the order in which they are most like those of `to`.

    by: names of the tensors by which that is judged: Σ ⟨tensor, its peer⟩ is to be large.
    First each factor goes by those tensors alone whose other factors are in order already, from the inputs on; then all
    go by all, one after another, until nothing gains. So a network in another order comes back exactly, however deep.
    Cost: an assignment problem a factor and sweep, n³ for n units.
    Source: Ainsworth, Hayase, Srinivasa 2022, arXiv:2209.04836, algorithm 1; the first sweep is ours.
    """
    matching = _Matching(orders, {name: (to[name], weights[name]) for name in sorted(by)})
    waiting = set(orders.units)
    while waiting:
        factor = max(sorted(waiting), key=lambda one: matching.numbers(matching.clear(waiting - {one}), one))
        waiting.remove(factor)
        matching.assign(factor, matching.clear(waiting))
    for _ in range(SWEEPS):
        if not sum(matching.assign(factor, by) for factor in orders.units):
            break
    return {
        name: matching.ordered(name, tensor).reshape(tensor.shape) if name in orders.parts else tensor
        for name, tensor in weights.items()
    }


class _Matching:
    """pairs: each tensor as it is to be like, and as it is."""

    def __init__(self, orders: Orders, pairs: Mapping[str, tuple[Tensor, Tensor]]) -> None:
        self._orders, self._pairs = orders, pairs
        self._places = {  # of the units along each factor, which one comes where
            factor: torch.arange(units) for factor, units in orders.units.items()
        }

    def clear(self, waiting: Set[int]) -> Sequence[str]:
        """Names of the tensors that none of these factors runs along."""
        return [name for name in self._pairs if waiting.isdisjoint(self._orders.factors[name])]

    def numbers(self, names: Iterable[str], factor: int) -> int:
        """How many of these tensors tell of a factor."""
        return sum(prod(self._orders.parts[name]) for name in names if factor in self._orders.factors[name])

    def ordered(self, name: str, tensor: Tensor, but: int | None = None) -> Tensor:
        """With its axes in parts, and its units in their places; those along part `but` stay."""
        tensor = tensor.reshape(list(self._orders.parts[name]))
        for part, factor in enumerate(self._orders.factors[name]):
            if factor in self._places and part != but:
                tensor = tensor.index_select(part, self._places[factor])
        return tensor

    def assign(self, factor: int, names: Iterable[str]) -> bool:
        """Puts units where they are most like their peers, as these tensors have it; returns whether that gains."""
        from scipy.optimize import linear_sum_assignment  # half a second, in which no other run should have a part

        units = torch.arange(self._orders.units[factor])
        likeness = torch.zeros(len(units), len(units), dtype=torch.float64)
        for name in names:
            peer, own = self._pairs[name]
            for part, runs in enumerate(self._orders.factors[name]):
                if runs == factor:
                    both = peer.reshape(list(self._orders.parts[name])), self.ordered(name, own, but=part)
                    rows, columns = (one.movedim(part, 0).reshape(len(units), -1).double() for one in both)
                    likeness += rows @ columns.T
        best = torch.from_numpy(linear_sum_assignment(likeness.numpy(), maximize=True)[1])
        gain = float((likeness[units, best] - likeness[units, self._places[factor]]).sum())
        if gain <= GAIN * float(likeness.abs().max()):
            return False
        self._places[factor] = best
        return True
