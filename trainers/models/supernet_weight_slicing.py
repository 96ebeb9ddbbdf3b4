"""Weight sharing across architectures: each architecture uses the leading slice of every shared tensor.

The "shared" value has one tensor, in the largest shape, for each parameter that any architecture has. Variable width,
variable depth and block choices therefore work with ordinary modules. Different layer types of the same name get
separate tensors.

With sharing groups, each group that has trained has its own tensors "<group>|<name>" besides the common initial ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.tensors.float64_downcasting import round_to_dtype
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout

Region: TypeAlias = tuple[slice, ...]


@dataclass(frozen=True, slots=True)
class SubnetMapping:
    """The mapping of an architecture's parameters to shared tensors.

    Attributes:
        layout: The architecture's layout.
        keys: The shared tensor for each parameter in the layout; see `make_sharing_key`.
        kernels: The keys of convolution weights, whose spatial dimensions are center-cropped.
    """

    layout: Layout
    keys: tuple[str, ...]
    kernels: frozenset[str]

    @classmethod
    def from_model(cls, model: FlatModel) -> SubnetMapping:
        owners = dict(model.module.named_modules())
        owned = [(piece, owners.get(piece.name.rpartition(".")[0])) for piece in model.layout.pieces]
        keys = tuple(make_sharing_key(piece.name, piece.shape, owner) for piece, owner in owned)
        kernels = (key for key, (piece, owner) in zip(keys, owned, strict=True) if is_kernel(piece.name, owner))
        return cls(model.layout, keys, frozenset(kernels))

    def regions(self, shapes: Mapping[str, Sequence[int]]) -> dict[str, Region]:
        """Return each parameter's slice of its shared tensor, given the shared tensors' shapes.

        Slices start at 0, except that convolution kernels are centered.
        """
        pieces = zip(self.keys, self.layout.pieces, strict=True)
        return {key: self.region(key, piece.shape, shapes[key]) for key, piece in pieces}

    def region(self, key: str, shape: Sequence[int], full_shape: Sequence[int]) -> Region:
        """Return the slice for one parameter of this shape in a shared tensor of shape `full_shape`."""
        return find_region(shape, full_shape, key in self.kernels)


def find_region(shape: Sequence[int], full_shape: Sequence[int], kernel: bool) -> Region:
    """Return the leading slice of this shape in a tensor of shape `full_shape`. A kernel is centered spatially."""
    sizes = enumerate(zip(shape, full_shape, strict=True))
    starts = [(available - size) // 2 if kernel and number >= 2 else 0 for number, (size, available) in sizes]
    return tuple(slice(start, start + size) for start, size in zip(starts, shape, strict=True))


def grow_supernet(shared: Tensors, model: FlatModel) -> Tensors:
    """Extend the shared weights to cover the model, initializing new elements from the model's weights.

    Start with {} and the largest model, so that narrow architectures inherit the widest one's smaller initial scale.
    Elements that no architecture has used yet are NaN.
    """
    outline = SubnetMapping.from_model(model)
    grown = dict(shared)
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
        for (name, region), view in zip(outline.regions(shapes).items(), outline.layout.views(flat), strict=True):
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


def make_sharing_key(name: str, shape: Sequence[int], owner: nn.Module | None) -> str:
    """Return the sharing key: name, layer type, number of dimensions and, for kernels, the parity of each size."""
    parity = ("odd" if size % 2 else "even" for size in shape[2:] if is_kernel(name, owner))
    return " ".join([name, type(owner).__name__, str(len(shape)), *parity])


def is_kernel(name: str, owner: nn.Module | None) -> bool:
    return isinstance(owner, _ConvNd) and name.endswith("weight")


def _get_shapes(shared: Tensors) -> dict[str, tuple[int, ...]]:
    return {name: tuple(tensor.shape) for name, tensor in shared.items()}
