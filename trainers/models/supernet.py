"""Weights that many architectures of one task share: each uses the leading part of every tensor that it has too.

The value that travels, "shared": a tensor for each parameter that any architecture has, in the largest shape. So sliced
linear and convolution layers, depth that is skipped and blocks to choose from follow from ordinary modules: an
architecture that lacks a parameter does not touch it, and layers of one name that are not alike have one each.
Where architectures share in groups, it has such tensors for each group that has trained, "<group>|<name>", beside those
that all begin with.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from trainers.models.flat import FlatModel
from trainers.numbers.rounding import rounded
from trainers.numbers.tensors import Tensors
from trainers.weights.layout import PARAMETERS, Layout, Piece

Region: TypeAlias = tuple[slice, ...]


@dataclass(frozen=True, slots=True)
class Outline:
    """What sharing needs to know of an architecture.

    keys: the shared tensor of each piece of the layout, see `_key`. kernels: those of convolutions' weights, whose
    dimensions from the third on are cropped about their centre.
    """

    layout: Layout
    keys: tuple[str, ...]
    kernels: frozenset[str]

    @classmethod
    def of(cls, model: FlatModel) -> Outline:
        owners = dict(model.module.named_modules())
        owned = [(piece, owners.get(piece.name.rpartition(".")[0])) for piece in model.layout.pieces]
        keys = tuple(_key(piece, owner) for piece, owner in owned)
        kernels = (key for key, (piece, owner) in zip(keys, owned, strict=True) if _is_kernel(piece, owner))
        return cls(model.layout, keys, frozenset(kernels))

    def regions(self, shapes: Mapping[str, Sequence[int]]) -> dict[str, Region]:
        """Where each parameter lies in its shared tensor, which has one of these shapes, and room for it.

        Dimensions are taken from 0 on, those of a convolution's kernel from the middle.
        """
        pieces = zip(self.keys, self.layout.pieces, strict=True)
        return {key: self.region(key, piece.shape, shapes[key]) for key, piece in pieces}

    def region(self, key: str, shape: Sequence[int], whole: Sequence[int]) -> Region:
        """The same of one parameter that has this shape in some architecture."""
        centred_from = 2 if key in self.kernels else len(whole)
        sizes = enumerate(zip(shape, whole, strict=True))
        starts = [(available - size) // 2 if number >= centred_from else 0 for number, (size, available) in sizes]
        return tuple(slice(start, start + size) for start, size in zip(starts, shape, strict=True))


def grown(shared: Tensors, model: FlatModel) -> Tensors:
    """The shared weights with all numbers that the model has; those that nobody had before are its own.

    Begin with {}, and with the largest model: then narrow architectures have the scale of the widest, smaller than
    their own. Numbers that no architecture so far has had, where one is wider and another longer, are NaN.
    """
    outline = Outline.of(model)
    more = dict(shared)
    for key, own in zip(outline.keys, outline.layout.views(model.weights()[PARAMETERS]), strict=True):
        known = shared.get(key, own)
        shape = tuple(map(max, known.shape, own.shape))
        region = outline.region(key, own.shape, shape)
        if key in shared and shape == known.shape and not known[region].isnan().any():
            continue
        whole = torch.full(shape, nan, dtype=own.dtype)
        whole[region] = own
        before = whole[outline.region(key, known.shape, shape)]
        before.copy_(torch.where(known.isnan(), before, known))
        more[key] = whole
    return more


def cut(shared: Tensors, outline: Outline) -> Tensor:
    """The architecture's own parameters, flat [P]: a copy, so that training it leaves the shared ones alone.

    shared: that has them; see `grown`.
    Exact: the largest architecture gets the shared weights themselves.
    """
    regions = outline.regions(_shapes(shared))
    return torch.cat([shared[name][region].reshape(-1) for name, region in regions.items()])


def scatter(shared: Tensors, parts: Sequence[tuple[Outline, Tensor]]) -> Tensors:
    """New shared tensors: where architectures have a number it is the mean of theirs, elsewhere it stays as it is.

    parts: architectures with new parameters, flat [P], in order of work id; or with gradients, and zeros for `shared`.
    Exact: each number is the sum in float64, in that order, divided by how many architectures have it, so that a
        number of one architecture alone comes through bit for bit, and what none has is untouched.
    """
    shapes = _shapes(shared)
    sums = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    users = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    for outline, flat in parts:
        for (name, region), view in zip(outline.regions(shapes).items(), outline.layout.views(flat), strict=True):
            sums[name][region] += view
            users[name][region] += 1
    return {
        name: torch.where(users[name] > 0, rounded(sums[name] / users[name], tensor.dtype), tensor)
        for name, tensor in shared.items()
    }


def of_group(shared: Tensors, group: str) -> Tensors:
    """What the architectures of this group share: at first what all do, whose group is ""."""
    groups: dict[str, dict[str, Tensor]] = {"": {}}
    for key, tensor in shared.items():
        whose, _, name = key.rpartition("|")
        groups.setdefault(whose, {})[name] = tensor
    return groups.get(group, groups[""])


def with_group(shared: Tensors, group: str, own: Tensors) -> Tensors:
    """The value in which this group has these tensors."""
    return {**shared, **{f"{group}|{name}" if group else name: tensor for name, tensor in own.items()}}


def _key(piece: Piece, owner: nn.Module | None) -> str:
    """Parameters share what they have in common if their name, their kind of layer and their number of dimensions are
    the same; and kernels if they have a common centre, their sizes being all even or all odd."""
    parity = ("odd" if size % 2 else "even" for size in piece.shape[2:] if _is_kernel(piece, owner))
    return " ".join([piece.name, type(owner).__name__, str(len(piece.shape)), *parity])


def _is_kernel(piece: Piece, owner: nn.Module | None) -> bool:
    return isinstance(owner, _ConvNd) and piece.name.endswith("weight")


def _shapes(shared: Tensors) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in shared.items()}
