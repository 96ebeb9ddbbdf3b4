"""Low-rank compression of each layer's matrix, in the style of PowerSGD."""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from math import ceil, isfinite, isqrt, prod
from typing import TYPE_CHECKING, Annotated, ClassVar, NamedTuple

from msgspec import Meta
from msgspec.structs import replace

from ripieno.trainers.gradient_compression.codec_interface import Codec, Shapes

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.tensors.safetensors_encoding import Tensors

MIN_MAGNITUDE = 1e-30
"""Vectors with no larger element are sent as zeros, because their squares would underflow."""


class Subspace(Codec, frozen=True):
    """A low-rank approximation of each layer's matrix, in the style of PowerSGD.

    A matrix M [m, n] is sent as P [m, r] and Pᵀ·M in bfloat16, where the orthonormal columns of P approximate the top r
    left singular vectors. Error feedback keeps the rest. See `split_into_matrices` for r.

    Source: Vogels et al. 2019, arXiv:1905.13727. PowerSGD warm-starts P from the previous step. We recompute it with
        one more product, so that each result can be decoded independently.
    """

    row: ClassVar[int] = sys.maxsize
    exact: ClassVar[bool] = False

    fraction: Annotated[
        float,
        Meta(
            gt=0,
            le=1,
            description="elements in the low-rank factors, as a fraction of those in the full update. The factors are "
            "sent in bfloat16",
        ),
    ] = 0.04
    shapes: Shapes = ()

    def fitted(self, shapes: Callable[[], Shapes]) -> Subspace:
        return replace(self, shapes=shapes())

    def encode(self, rows: Tensor) -> Mapping[str, Tensor]:
        import torch

        return {"factors": torch.stack([self._factorize(row) for row in rows])}

    def decode(self, codes: Tensors, width: int) -> Tensor:
        factors = codes["factors"].float()
        rows = factors.new_empty(len(factors), width)
        for row, row_factors in zip(rows, factors, strict=True):
            for matrix, left, right in self._iter_factors(row_factors, width):
                matrix.write(left.clamp(-1, 1) @ right, row)  # entries of a unit vector lie in [-1, 1]
        return rows

    def _factorize(self, row: Tensor) -> Tensor:
        import torch

        factors = torch.zeros(count_encoded_elements(len(row), self.fraction), dtype=torch.bfloat16)
        lowest, highest = torch.aminmax(row)
        largest = float(torch.maximum(-lowest, highest))
        if not isfinite(largest):
            return factors.fill_(torch.nan)
        if largest < MIN_MAGNITUDE:
            return factors
        generator = torch.Generator().manual_seed(0)
        for matrix, left, right in self._iter_factors(factors, len(row)):
            dense = matrix.read(row) / largest
            drawn = torch.randn(matrix.height, matrix.directions, generator=generator)
            left.copy_(torch.linalg.qr(dense @ (dense.T @ drawn)).Q)
            right.copy_((left.float().T @ dense).mul_(largest))
        return factors

    def _iter_factors(self, factors: Tensor, width: int) -> Iterator[tuple[Matrix, Tensor, Tensor]]:
        """Yield each matrix with views of its two factors, [height, rank] and [rank, width]."""
        start = 0
        for matrix in split_into_matrices(self.shapes, width, self.fraction):
            middle = start + matrix.height * matrix.directions
            end = middle + matrix.directions * matrix.width
            yield matrix, factors[start:middle].view(matrix.height, -1), factors[middle:end].view(-1, matrix.width)
            start = end


class Matrix(NamedTuple):
    """A height x width slice of a vector from `start`, zero-padded at the end. `directions` is its rank, >= 1."""

    start: int
    height: int
    width: int
    directions: int

    def read(self, vector: Tensor) -> Tensor:
        """Return the read-only [height, width] matrix. It is a view unless padding is needed."""
        from torch.nn.functional import pad

        part = vector[self.start : self.start + self.height * self.width]
        missing = self.height * self.width - len(part)
        return (pad(part, (0, missing)) if missing else part).view(self.height, self.width)

    def write(self, dense: Tensor, vector: Tensor) -> None:
        """Write a matrix back into the vector, dropping the padding."""
        part = vector[self.start : self.start + dense.numel()]
        part.copy_(dense.view(-1)[: len(part)])


def count_encoded_elements(size: int, fraction: float) -> int:
    """Return the number of encoded elements for `size` >= 1. It is independent of the model's shapes."""
    return ceil(fraction * size) + 2 * _compute_square_side(size)


@lru_cache(maxsize=8)
def split_into_matrices(shapes: Shapes, size: int, fraction: float) -> tuple[Matrix, ...]:
    """Divide a vector of `size` elements, which starts with these shapes, into matrices within the
    `count_encoded_elements`.

    All matrices get the same rank, capped at their full rank. If the budget cannot cover rank 1 for each, the whole
    vector becomes one nearly square matrix.
    """
    budget, side = count_encoded_elements(size, fraction), _compute_square_side(size)
    sides = [(shape[0], prod(shape[1:])) if shape else (1, 1) for shape in shapes if prod(shape)]
    if rest := size - sum(height * width for height, width in sides):
        sides.append((rest, 1))
    if _count_factor_elements(sides, 1) > budget:
        sides = [(ceil(size / side), side)]
    directions = bisect_right(range(1, side + 1), budget, key=lambda count: _count_factor_elements(sides, count))
    found, start = [], 0
    for height, width in sides:
        found.append(Matrix(start, height, width, min(directions, height, width)))
        start += height * width
    return tuple(found)


def _count_factor_elements(sides: list[tuple[int, int]], directions: int) -> int:
    return sum(min(directions, height, width) * (height + width) for height, width in sides)


def _compute_square_side(size: int) -> int:
    """Return the side of the smallest square with at least `size` elements."""
    return isqrt(size - 1) + 1
