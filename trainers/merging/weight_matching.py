"""Git Re-Basin weight matching: permute the hidden units of one network to align with another."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from math import prod

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from ripieno.trainers.merging.permutation_symmetries import AxisTracer
from ripieno.trainers.tensors.safetensors_encoding import Tensors

SWEEPS = 100
"""Maximum number of sweeps. A few usually suffice."""

GAIN = 1e-9
"""Minimum improvement, relative to the largest similarity, for a permutation to be updated."""


@dataclass(frozen=True, slots=True)
class Symmetries:
    """The permutation symmetries of a model.

    Attributes:
        parts: Each tensor's shape, with axes split into factors.
        factors: The factor ID of each split axis. A factor is permuted in all tensors at once.
        units: The size of each factor that may be permuted.
    """

    parts: Mapping[str, Sequence[int]]
    factors: Mapping[str, Sequence[int]]
    units: Mapping[int, int]


def find_symmetries(tensors: Mapping[str, Tensor], compute: Callable[[], object]) -> Symmetries:
    """Find the symmetries of a model's tensors by tracing `compute`, whose output must keep its order."""
    with (
        sdpa_kernel(SDPBackend.MATH),
        AxisTracer(tensors) as seen,
    ):  # the math backend shows attention's matrix products
        seen.fix(compute())
    known = seen.factors
    factors = {name: [factor for axis in seen.axes(t) for factor in known.resolve(axis)] for name, t in tensors.items()}
    parts = {name: [known.size(factor) for factor in group] for name, group in factors.items()}
    free = sorted({factor for group in factors.values() for factor in group if not known.is_fixed(factor)})
    return Symmetries(parts, factors, {factor: known.size(factor) for factor in free if known.size(factor)})


def match_weights(orders: Symmetries, weights: Tensors, target: Tensors, names: Set[str]) -> Tensors:
    """Return a network equivalent to `weights`, with its units permuted to align with `target`.

    The objective is Σ ⟨tensor, its counterpart⟩ over the tensors named in `names`. The first sweep goes from the inputs
    onward and matches each factor using only tensors whose other factors are already matched. Later sweeps use all
    tensors, until nothing improves. A permuted copy of a network is thus recovered exactly, at any depth.

    Cost: one assignment problem per factor and sweep, O(n³) for n units.
    Source: Ainsworth, Hayase, Srinivasa 2022, arXiv:2209.04836, algorithm 1. We add the first sweep.
    """
    matching = _Matching(orders, {name: (target[name], weights[name]) for name in sorted(names)})
    waiting = set(orders.units)
    while waiting:
        factor = max(sorted(waiting), key=lambda f: matching.count_elements(matching.clear(waiting - {f}), f))
        waiting.remove(factor)
        matching.assign(factor, matching.clear(waiting))
    for _ in range(SWEEPS):
        if not sum(matching.assign(factor, names) for factor in orders.units):
            break
    return {
        name: matching.permute(name, tensor).reshape(tensor.shape) if name in orders.parts else tensor
        for name, tensor in weights.items()
    }


class _Matching:
    """The current permutations. `pairs` maps each tensor name to (target, tensor to permute)."""

    def __init__(self, orders: Symmetries, pairs: Mapping[str, tuple[Tensor, Tensor]]) -> None:
        self._orders, self._pairs = orders, pairs
        self._places = {  # the permutation of each factor
            factor: torch.arange(units) for factor, units in orders.units.items()
        }

    def clear(self, waiting: Set[int]) -> Sequence[str]:
        """Return the names of tensors that have none of these factors."""
        return [name for name in self._pairs if waiting.isdisjoint(self._orders.factors[name])]

    def count_elements(self, names: Iterable[str], factor: int) -> int:
        """Count the elements of the named tensors that have this factor."""
        return sum(prod(self._orders.parts[name]) for name in names if factor in self._orders.factors[name])

    def permute(self, name: str, tensor: Tensor, skip_axis: int | None = None) -> Tensor:
        """Split a tensor's axes into factors and permute all of them except axis `skip_axis`."""
        tensor = tensor.reshape(list(self._orders.parts[name]))
        for part, factor in enumerate(self._orders.factors[name]):
            if factor in self._places and part != skip_axis:
                tensor = tensor.index_select(part, self._places[factor])
        return tensor

    def assign(self, factor: int, names: Iterable[str]) -> bool:
        """Find the best permutation of a factor for the named tensors, and return whether it is an improvement."""
        from scipy.optimize import linear_sum_assignment  # imported late: takes half a second

        units = torch.arange(self._orders.units[factor])
        similarity = torch.zeros(len(units), len(units), dtype=torch.float64)
        for name in names:
            peer, own = self._pairs[name]
            for part, runs in enumerate(self._orders.factors[name]):
                if runs == factor:
                    pair = peer.reshape(list(self._orders.parts[name])), self.permute(name, own, skip_axis=part)
                    rows, columns = (tensor.movedim(part, 0).reshape(len(units), -1).double() for tensor in pair)
                    similarity += rows @ columns.T
        best = torch.from_numpy(linear_sum_assignment(similarity.numpy(), maximize=True)[1])
        gain = float((similarity[units, best] - similarity[units, self._places[factor]]).sum())
        if gain <= GAIN * float(similarity.abs().max()):
            return False
        self._places[factor] = best
        return True
