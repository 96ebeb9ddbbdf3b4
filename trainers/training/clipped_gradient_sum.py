"""The sum of clipped per-sample gradients, kept on the device."""

from __future__ import annotations

from collections.abc import Sequence
from math import hypot
from typing import NamedTuple

import torch
from torch import Tensor
from torch.linalg import vector_norm

from ripieno.trainers.tasks.metrics import check_weight
from ripieno.trainers.tensors.device_transfer import Scalar

NORM_SPAN = 1 << 14
"""The most elements in one reduction. On a CPU, a float32 norm of a million elements loses several digits."""


class GradientBlock(NamedTuple):
    """The part of n samples' flat gradients that begins at element `start`.

    Sample i has `rows[i]`, or, for a matrix with `columns`, the outer product of `rows[i]` and `columns[i]`.
    """

    start: int
    rows: Tensor
    columns: Tensor | None = None

    def compute_norms(self) -> list[Tensor]:
        """Return the norms of disjoint parts of the block, as tensors [n, parts]."""
        rows = self.rows
        if self.columns is not None:  # one factor's squares may underflow in float32, although the product's do not
            left, right = (vector_norm(factor.double(), dim=1, keepdim=True) for factor in (rows, self.columns))
            return [left * right]
        whole = rows.shape[1] // NORM_SPAN * NORM_SPAN
        if not whole:
            return [vector_norm(rows, dim=1, keepdim=True)]
        spans = rows[:, :whole].unflatten(1, (-1, NORM_SPAN))
        return [vector_norm(spans, dim=2), vector_norm(rows[:, whole:], dim=1, keepdim=True)]

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add each sample's block, times its factor, to the flat `total`."""
        size = self.rows.shape[1]
        if self.columns is not None:
            matrix = total.narrow(0, self.start, size * self.columns.shape[1]).view(size, self.columns.shape[1])
            matrix.addmm_(self.rows.T * factors, self.columns)
        else:
            total.narrow(0, self.start, size).addmv_(self.rows.T, factors)

    def zero_samples(self, mask: Tensor) -> GradientBlock:
        columns = None if self.columns is None else self.columns.masked_fill(mask[:, None], 0)
        return GradientBlock(self.start, self.rows.masked_fill(mask[:, None], 0), columns)


class SampleGradients(NamedTuple):
    """The losses [n], loss weights [n] and gradients of n samples. Blocks are disjoint, and other elements are 0."""

    losses: Tensor
    weights: Tensor
    blocks: Sequence[GradientBlock]


class SingleGradient(NamedTuple):
    """The loss, loss weight and flat gradient of one sample."""

    loss: Scalar
    weight: Scalar
    flat: Tensor


class ClippedSum:
    """Σᵢ gᵢ·min(1, limit/‖gᵢ‖) over the samples whose loss weight is not 0, added to the flat tensor `total`.

    A non-finite gradient makes the sum non-finite.
    """

    def __init__(self, total: Tensor, limit: float) -> None:
        self.total = total
        self._limit = limit
        self._records: list[tuple[Tensor, Tensor, Tensor]] = []
        self._losses: list[float] = []
        self._norms: list[float] = []

    def add(self, gradients: SampleGradients) -> None:
        """Add these samples without waiting for the device."""
        losses, weights, blocks = gradients
        if not (weights.is_cpu and weights.all()):  # a mean over no targets is NaN
            blocks = [block.zero_samples(weights == 0) for block in blocks]
        norms = vector_norm(torch.cat([part for block in blocks for part in block.compute_norms()], dim=1), dim=1)
        factors = (self._limit / norms).clamp_(max=1).to(self.total.dtype)
        for block in blocks:
            block.add_to(self.total, factors)
        self._records.append((losses, weights, norms))

    def add_single(self, gradient: SingleGradient) -> None:
        """Add one sample without waiting for the device. On a CPU, Python's numbers are faster than `add`."""
        loss, weight, flat = gradient
        block = GradientBlock(0, flat[None])
        if not flat.is_cpu:
            self.add(SampleGradients(_make_vector(loss, flat.device), _make_vector(weight, flat.device), [block]))
        elif check_weight("Task.loss", weight):
            norm = hypot(*(value for part in block.compute_norms() for value in part.tolist()[0]))
            self.total.add_(flat, alpha=self._limit / norm if norm > self._limit else 1.0)
            self._losses.append(float(loss))
            self._norms.append(norm)

    def read_statistics(self) -> tuple[float, int]:
        """Return the sum of the losses and the number of clipped gradients, with one wait. Raises MetricsInvalid."""
        columns = [torch.cat(column).double() for column in zip(*self._records, strict=True)]
        losses, weights, norms = torch.stack(columns).tolist() if columns else ([], [], [])
        counted = [loss for loss, weight in zip(losses, weights, strict=True) if check_weight("Task.loss", weight)]
        return sum(counted + self._losses), sum(norm > self._limit for norm in norms + self._norms)


def _make_vector(value: Scalar, device: torch.device) -> Tensor:
    if isinstance(value, Tensor):
        return value.detach().reshape(1).to(device, non_blocking=True)
    return torch.full((1,), value, dtype=torch.float64, device=device)
