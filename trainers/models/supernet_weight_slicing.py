"""Weight sharing across architectures: each architecture uses the leading slice of every shared tensor.

The "shared" value has one tensor, in the largest shape, for each parameter that any architecture has. Variable width,
variable depth and block choices therefore work with ordinary modules. Different layer types of the same name get
separate tensors. A packed weight is shared in its unpacked shape, so that each of its blocks is sliced; see
`packed_weights`.

With sharing groups, each group that has trained has its own tensors "<group>|<name>" besides the common initial ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from math import nan
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.packed_weights import GROUPED, Packing, find_packing
from ripieno.trainers.tensors.float64_downcasting import round_to_dtype
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout

Region: TypeAlias = tuple[slice, ...]


@dataclass(frozen=True, slots=True)
class Share:
    """The part of a shared tensor that one parameter of an architecture uses.

    Attributes:
        key: The shared tensor: name, layer type, number of dimensions, the parity of a kernel's sizes, and the packing.
        shape: The parameter's unpacked shape.
        spatial: The number of last dimensions that are a convolution's kernel.
    """

    key: str
    shape: tuple[int, ...]
    spatial: int
    packing: Packing

    @classmethod
    def create(cls, name: str, shape: Sequence[int], owner: nn.Module | None) -> Share:
        kernel = shape[2:] if isinstance(owner, _ConvNd) and name.endswith("weight") else ()
        packing = find_packing(owner, name.rpartition(".")[2], shape)
        parity = ("odd" if size % 2 else "even" for size in kernel)
        key = " ".join(filter(None, [name, type(owner).__name__, str(len(shape)), *parity, packing.kind]))
        return cls(key, packing.unpack(shape), len(kernel), packing)

    def find_key(self, shapes: Mapping[str, Sequence[int]]) -> str:
        """Return the key of its shared tensor, given the shapes of those that exist.

        Many small groups and few large ones would need a huge common tensor. A grouped convolution therefore takes the
        first that covers it, or a new one.
        """
        if self.packing.kind != GROUPED:
            return self.key
        keys = (f"{self.key} {number}" for number in count())
        return next(key for key in keys if all(map(int.__le__, self.shape, shapes.get(key, self.shape))))

    def locate(self, shape: Sequence[int], full_shape: Sequence[int]) -> Region:
        """Return the leading slice of one unpacked shape in another. A kernel is centered."""
        sizes = enumerate(zip(shape, full_shape, strict=True))
        first_spatial = len(shape) - self.spatial
        starts = [(available - size) // 2 if number >= first_spatial else 0 for number, (size, available) in sizes]
        return tuple(slice(start, start + size) for start, size in zip(starts, shape, strict=True))


@dataclass(frozen=True, slots=True)
class SubnetMapping:
    """The mapping of an architecture's parameters to shared tensors.

    Attributes:
        layout: The architecture's layout.
        shares: The part of the shared weights for each parameter in the layout.
    """

    layout: Layout
    shares: tuple[Share, ...]

    @classmethod
    def from_model(cls, model: FlatModel) -> SubnetMapping:
        owners = dict(model.module.named_modules())
        owned = [(piece, owners.get(piece.name.rpartition(".")[0])) for piece in model.layout.pieces]
        return cls(model.layout, tuple(Share.create(piece.name, piece.shape, owner) for piece, owner in owned))

    def regions(self, shapes: Mapping[str, Sequence[int]]) -> dict[str, Region]:
        """Return each parameter's slice of its shared tensor, given the shared tensors' shapes."""
        keyed = {share.find_key(shapes): share for share in self.shares}
        return {key: share.locate(share.shape, shapes[key]) for key, share in keyed.items()}

    def split(self, flat: Tensor) -> list[Tensor]:
        """Return the parameters in a flat tensor [P], each in its unpacked shape."""
        return [view.reshape(share.shape) for share, view in zip(self.shares, self.layout.views(flat), strict=True)]


def grow_supernet(shared: Tensors, model: FlatModel) -> Tensors:
    """Extend the shared weights to cover the model, initializing new elements from the model's weights.

    Start with {} and the largest model, so that narrow architectures inherit the widest one's smaller initial scale.
    Elements that no architecture has used yet are NaN.
    """
    outline = SubnetMapping.from_model(model)
    grown = dict(shared)
    shapes = _get_shapes(shared)
    for share, own in zip(outline.shares, outline.split(model.weights()[PARAMETERS]), strict=True):
        key = share.find_key(shapes)
        known = shared.get(key, own)
        shape = tuple(map(max, known.shape, own.shape))
        region = share.locate(own.shape, shape)
        if key in shared and shape == known.shape and not known[region].isnan().any():
            continue
        whole = torch.full(shape, nan, dtype=own.dtype)
        whole[region] = own
        before = whole[share.locate(known.shape, shape)]
        before.copy_(torch.where(known.isnan(), before, known))
        grown[key] = whole
    return grown


def extract_subnet(shared: Tensors, outline: SubnetMapping) -> Tensor:
    """Return a flat copy [P] of an architecture's parameters. `shared` must cover them; see `grow_supernet`.

    Exact: The largest architecture gets the shared weights unchanged.
    """
    regions = outline.regions(_get_shapes(shared))
    return torch.cat([shared[name][region].reshape(-1) for name, region in regions.items()])


def scatter_subnets(shared: Tensors, parts: Sequence[tuple[SubnetMapping, Tensor]]) -> Tensors:
    """Return new shared tensors in which each element is the mean over the architectures that use it.

    Args:
        shared: The current shared tensors, or zeros if `parts` holds gradients.
        parts: Architectures with their new flat parameters [P], in order of work id.
    Exact: Sums are in float64 and in order. Elements used by one architecture are copied bit for bit, and unused
        elements stay unchanged.
    """
    shapes = _get_shapes(shared)
    sums = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    users = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    for outline, flat in parts:
        for (name, region), view in zip(outline.regions(shapes).items(), outline.split(flat), strict=True):
            sums[name][region] += view
            users[name][region] += 1
    return {
        name: torch.where(users[name] > 0, round_to_dtype(sums[name] / users[name], tensor.dtype), tensor)
        for name, tensor in shared.items()
    }


def get_group_weights(shared: Tensors, group: str) -> Tensors:
    """Return a group's shared tensors, or those of the common group "" if it has none yet."""
    groups: dict[str, dict[str, Tensor]] = {"": {}}
    for key, tensor in shared.items():
        owner, _, name = key.rpartition("|")
        groups.setdefault(owner, {})[name] = tensor
    return groups.get(group, groups[""])


def replace_group_weights(shared: Tensors, group: str, own: Tensors) -> Tensors:
    """Return `shared` with this group's tensors replaced by `own`."""
    return {**shared, **{f"{group}|{name}" if group else name: tensor for name, tensor in own.items()}}


def _get_shapes(shared: Tensors) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in shared.items()}
