"""Writes what a model changed of its base: to the last bit, or as much of it as fits into so many bytes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from math import ceil
from pathlib import Path
from typing import Annotated, NamedTuple
from zlib import crc32

import torch
from msgspec import Meta, to_builtins
from torch import Tensor

from trainers.merging.companions import take_along
from trainers.merging.errors import OptionInvalid, SourceInvalid, SourceNonFinite
from trainers.merging.finite import is_finite, non_finite
from trainers.merging.method import Option, Recipe
from trainers.merging.on_disk import CONFIGURATION
from trainers.merging.residuals import EXACT, LEFT, RIGHT, SETTINGS, SIZES, WEIGHTS, Settings, packed
from trainers.merging.sources import Source
from trainers.merging.written import whole_or_nothing
from trainers.numbers.tensors import Tensors, bytes_of, header, same_bits

MOST = 256
"""Directions of one matrix."""

STEPS = 127  # of int8, either way


class Packed(NamedTuple):
    """model_bytes: of the whole model. kept: share of the squared length of what was changed. exact: to the bit."""

    bytes: int
    model_bytes: int
    kept: float
    exact: bool


class Factored(NamedTuple):
    """Σ sizesᵢ·leftᵢ·rightᵢᵀ, the strongest first: int8 [m, k], float32 [k], int8 [n, k]. gains: what each keeps of the
    squared length."""

    left: Tensor
    sizes: Tensor
    right: Tensor
    gains: Tensor

    def parts(self, name: str) -> Tensors:
        """As they are stored."""
        return {name + LEFT: self.left, name + RIGHT: self.right, name + SIZES: self.sizes}

    @property
    def cost_bytes(self) -> int:
        """Of one direction."""
        return len(self.left) + len(self.right) + self.sizes.element_size()


RESIDUAL = Recipe(
    "residual",
    "arXiv:2305.18425",
    needs_base=True,
    fewest=1,
    most=1,
    schema={"share": Option(Annotated[float, Meta(ge=0, le=1)], 0.0)},
)


def write_residual(
    model: Source, base: Source, folder: Path, share: float = 0.0, about: Mapping[str, str] | None = None
) -> Packed:
    """Writes a folder that `open_source` reads as the model, as long as the base is there; one that lies beside the
    folder may move with it.

    folder: empty, or made; it holds all in the end or nothing. model, base: with the same tensors.
    share: of the model's bytes that it may take; 0: as many as it needs to give back every bit. about: its metadata.
    Where the share has no room for the tensors that were changed, of matrices, and convolutions as matrices, the
    strongest directions of the change are kept, as bytes: of all tensors those that tell most for their bytes. All else
    is exact.

    Raises:
        OptionInvalid: so few bytes have no room for what is exact. SourceInvalid: the model is the base.
        SourceNonFinite: a matrix has NaN or Inf, which only a residual to the last bit can hold.
    Memory: one tensor and its singular vectors, and what is written.
    Source: low-rank residuals under one budget as Ryu et al. 2023, arXiv:2305.18425.
    """
    changed = [name for name in model.headers if not same_bits(model.tensor(name), base.tensor(name))]
    if not changed:
        raise SourceInvalid(model.name, f"has changed nothing of {base.name!r}")
    sizes = {name: form.like().nbytes for name, form in model.headers.items()}
    limit = _Limit(share, sum(sizes.values()), about)
    fits = not share or sum(sizes[name] for name in changed) <= limit.most_bytes
    stored, kept = _exact(model, base, changed) if fits else {}, 1.0
    if not fits or (share and limit.bytes_of(stored) > limit.most_bytes):
        stored, kept = _strongest(model, base, changed, limit)
    told = Settings(_place(base, folder), {name: crc32(bytes_of(base.tensor(name))) for name in changed})
    start, names = header(stored, about)
    with whole_or_nothing(folder):
        with (folder / WEIGHTS).open("wb") as stream:
            stream.writelines([start, *(bytes_of(stored[name]) for name in names)])
        take_along([model, base], folder)
        (folder / SETTINGS).write_text(json.dumps(to_builtins(told), indent=1), encoding="utf-8")
    return Packed(limit.bytes_of(stored), limit.model_bytes, kept, all(name.endswith(EXACT) for name in stored))


class _Limit(NamedTuple):
    """Of a residual's file; see `write_residual`."""

    share: float
    model_bytes: int
    about: Mapping[str, str] | None

    @property
    def most_bytes(self) -> int:
        return int(self.share * self.model_bytes)

    def bytes_of(self, stored: Tensors) -> int:
        return len(header(stored, self.about)[0]) + sum(tensor.nbytes for tensor in stored.values())

    def room(self, exact: Tensors, factors: Tensors) -> int:
        """Bytes for some of the factors, beside what is exact and the header. Raises OptionInvalid: there are none."""
        fixed = self.bytes_of({**exact, **factors}) - sum(tensor.nbytes for tensor in factors.values())
        if fixed > self.most_bytes:
            why = f"{self.share:g} has no room for what is exact; {ceil(1000 * fixed / self.model_bytes) / 1000:g} has"
            raise OptionInvalid(RESIDUAL.name, "share", why)
        return self.most_bytes - fixed


def _exact(model: Source, base: Source, names: Sequence[str]) -> dict[str, Tensor]:
    return {name + EXACT: packed(model.tensor(name), base.tensor(name)) for name in names}


def _strongest(model: Source, base: Source, names: Sequence[str], limit: _Limit) -> tuple[dict[str, Tensor], float]:
    """What is stored of these tensors, and which share of the squared length of the matrices' changes that keeps."""
    factored, length2 = dict[str, Factored](), 0.0
    for name in names:
        own, theirs = model.tensor(name), base.tensor(name)
        if own.dim() > 1 and own.is_floating_point():
            for source, tensor in ((model, own), (base, theirs)):
                if not is_finite(tensor):
                    raise SourceNonFinite(source.name, name, non_finite(tensor), tensor.numel())
            change = (own.float() - theirs.float()).flatten(1)
            length2 += float(change.square().sum())
            factored[name] = _factored(change)
    stored = _exact(model, base, [name for name in names if name not in factored])
    room = limit.room(
        stored, {part: tensor for name, it in factored.items() for part, tensor in it.parts(name).items()}
    )
    kept = 0.0
    for (name, it), rank in zip(factored.items(), _ranks([*factored.values()], room) if factored else (), strict=True):
        stored |= {part: tensor[..., :rank].contiguous() for part, tensor in it.parts(name).items()}
        kept += float(it.gains[:rank].sum())
    return stored, kept / length2 if length2 else 1.0


def _place(base: Source, folder: Path) -> str:
    """Where it is opened again from this folder: its file, or the folder of its shards."""
    file = base.files[0].resolve()
    place = file.parent if len(base.files) > 1 or (file.parent / CONFIGURATION).is_file() else file
    return f"../{place.name}" if place.parent == folder.resolve().parent else str(place)


def _factored(change: Tensor) -> Factored:
    """Its strongest directions, up to MOST."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)  # for a subspace to begin with
        left, sizes, right = torch.svd_lowrank(change, q=min(MOST, *change.shape), niter=4)
    scales = [vectors.abs().amax(dim=0).clamp_min(torch.finfo(torch.float32).tiny) / STEPS for vectors in (left, right)]
    rounded_ = [(vectors / scale).round().to(torch.int8) for vectors, scale in zip((left, right), scales, strict=True)]
    return Factored(rounded_[0], sizes * scales[0] * scales[1], rounded_[1], sizes.square())


def _ranks(factored: Sequence[Factored], room: int) -> Sequence[int]:
    """How many directions of each: those with the largest gain a byte, as long as there is room."""
    whose = torch.cat([torch.full((len(it.gains),), number) for number, it in enumerate(factored)])
    costs = torch.tensor([it.cost_bytes for it in factored])[whose]
    order = (torch.cat([it.gains for it in factored]) / costs).argsort(descending=True, stable=True)
    taken = order[costs[order].cumsum(dim=0) <= room]
    return torch.bincount(whose[taken], minlength=len(factored)).tolist()
