"""Division of a flat vector into matrices, with the rank that a size budget allows for each."""

from __future__ import annotations

from bisect import bisect_right
from functools import lru_cache
from math import ceil, isqrt, prod
from typing import TYPE_CHECKING, NamedTuple

from ripieno.trainers.compression.codec import Shapes

if TYPE_CHECKING:
    from torch import Tensor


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

    def write(self, whole: Tensor, vector: Tensor) -> None:
        """Write a matrix back into the vector, dropping the padding."""
        part = vector[self.start : self.start + whole.numel()]
        part.copy_(whole.view(-1)[: len(part)])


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
