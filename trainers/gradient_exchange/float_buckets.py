"""The buckets of a floating-point all-reduce: ranges of one allocation, each with whole parameters of one dtype."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

SMALLEST_BYTES = 2 << 20
LARGEST_BYTES = 25 << 20  # DDP's default
BUCKETS = 12
"""Target number of buckets per model, within those size limits."""

ALIGNMENT = 16


class GradientForm(NamedTuple):
    """The number of elements and the dtype of a parameter's gradient."""

    size: int
    dtype: torch.dtype


class FloatBucket(NamedTuple):
    """The gradients of `parameters`, followed by `flags` more elements, from the byte `start` on."""

    parameters: Sequence[int]
    sizes: Sequence[int]
    flags: int
    dtype: torch.dtype
    start: int

    @property
    def end(self) -> int:
        return self.start + (sum(self.sizes) + self.flags) * self.dtype.itemsize

    def view(self, memory: Tensor) -> Tensor:
        """Return this bucket's elements in a vector of bytes."""
        return memory[self.start : self.end].view(self.dtype)

    def split(self, elements: Tensor) -> Sequence[Tensor]:
        """Return a view of each gradient in `elements`, and last of the flags."""
        return elements.split_with_sizes([*self.sizes, self.flags])


class BucketPlan(NamedTuple):
    """The buckets of a step, in the order in which they are sent.

    Attributes:
        expected: Those of the parameters that should get a gradient. The last has a flag for every parameter.
        spare: Those of the other parameters. One is sent only if the flags show that it has a gradient after all.
    """

    expected: Sequence[FloatBucket]
    spare: Sequence[FloatBucket]

    @property
    def size_bytes(self) -> int:
        return (self.spare or self.expected)[-1].end


def count_bytes(forms: Sequence[GradientForm]) -> int:
    """Return the size of a whole gradient."""
    return sum(form.size * form.dtype.itemsize for form in forms)


def choose_bucket_bytes(gradient_bytes: int) -> int:
    """Return the size at which a bucket of such a gradient is full."""
    return min(max(gradient_bytes // BUCKETS, SMALLEST_BYTES), LARGEST_BYTES)


def plan_float_buckets(forms: Sequence[GradientForm], order: Sequence[int], unused: frozenset[int]) -> BucketPlan:
    """Divide the parameters into buckets.

    Args:
        forms: Of each parameter.
        order: All parameters, as backward produces their gradients.
        unused: Those that are expected to get none.
    """
    full_bytes = choose_bucket_bytes(count_bytes(forms))
    expected = _group(forms, [number for number in order if number not in unused], full_bytes) or [[]]
    spare = _group(forms, [number for number in order if number in unused], full_bytes)
    buckets: list[FloatBucket] = []
    for index, parameters in enumerate([*expected, *spare], 1):
        sizes = [forms[number].size for number in parameters]
        flags = len(forms) if index == len(expected) else 0
        dtype = forms[parameters[0]].dtype if parameters else torch.float32
        start = -(-buckets[-1].end // ALIGNMENT) * ALIGNMENT if buckets else 0
        buckets.append(FloatBucket(parameters, sizes, flags, dtype, start))
    return BucketPlan(buckets[: len(expected)], buckets[len(expected) :])


def _group(forms: Sequence[GradientForm], parameters: Sequence[int], full_bytes: int) -> list[list[int]]:
    """Return groups of one dtype each, in the order of their last parameters."""
    groups: list[list[int]] = []
    filling: dict[torch.dtype, tuple[list[int], int]] = {}
    for number in parameters:
        size, dtype = forms[number]
        members, size_bytes = filling.pop(dtype, ([], 0))
        members.append(number)
        size_bytes += size * dtype.itemsize
        if size_bytes >= full_bytes:
            groups.append(members)
        else:
            filling[dtype] = members, size_bytes
    return [*groups, *(members for members, _ in filling.values())]
