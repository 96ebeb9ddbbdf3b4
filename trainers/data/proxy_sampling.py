"""The samples of a federated server's proxy set, and the weights that give them their split's class shares."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

MAX_REPEATS = 20
"""Bound on the cost of evaluating weighted samples, in passes over them."""


@dataclass(frozen=True, slots=True)
class ProxySamples:
    """Samples of a split. Weights are applied by repeating samples, which works with any loss and metric.

    Attributes:
        indices: int64 [N], grouped by class if there are weights.
        labels: The class of each sample, int64 [N]; all 0 without classes.
        weights: The number of the split's samples that each one stands for, float64 [N]. None for a class-balanced set.
        missing: The classes of the training data that have no sample here.
        majority: The share of the split's largest class; 1 without labels.
    """

    indices: Tensor
    labels: Tensor
    weights: Tensor | None = None
    missing: tuple[int, ...] = ()
    majority: float = 1.0

    def repeat(self, count: int = 0) -> Tensor:
        """Return `count` indices in proportion to the weights, by systematic resampling. Default: enough for all."""
        if self.weights is None:
            return self.indices
        enough = round(float(self.weights.sum() / self.weights.min()))
        return self.resample(count or min(enough, MAX_REPEATS * len(self.indices)), 0.5)

    def resample(self, count: int, offset: float) -> Tensor:
        """Return `count` evenly spaced indices, in proportion to any weights. Each `offset` in (0, 1) gives others."""
        weights = torch.ones(len(self.indices), dtype=torch.float64) if self.weights is None else self.weights
        positions = torch.searchsorted(weights.cumsum(0), (torch.arange(count) + offset) * weights.sum() / count)
        return self.indices[positions.clamp_(max=len(self.indices) - 1)]

    def split(self, parts: int) -> list[ProxySamples]:
        """Deal the samples into at most `parts` disjoint, stratified parts, each in the order of the whole."""
        by_class = self.labels.argsort(stable=True)
        return [self._select(by_class[first::parts].sort().values) for first in range(min(parts, len(by_class)))]

    def _select(self, positions: Tensor) -> ProxySamples:
        weights = None if self.weights is None else self.weights[positions]
        return replace(self, indices=self.indices[positions], labels=self.labels[positions], weights=weights)


def weigh_samples(indices: Tensor, labels: Tensor, training_classes: set[int]) -> ProxySamples:
    """Weight a class-balanced draw from a split with these `labels`, unless the split is balanced too.

    A split counts as balanced if the χ² distance of its class shares from equal ones is at most 0.1, and at most the
    expected distance of a random draw of this size.
    """
    _, classes, sizes = labels.unique(return_inverse=True, return_counts=True)
    missing = tuple(sorted(training_classes - set(labels[indices].tolist())))
    distance = len(sizes) * (sizes / len(labels)).square().sum() - 1
    if not missing and len(sizes) > 1 and distance <= min(0.1, (len(sizes) - 1) / len(indices)):
        return ProxySamples(indices, labels[indices])
    majority = max(sizes.tolist(), default=0) / max(len(labels), 1)
    drawn, order = classes[indices].sort(stable=True)
    weights = sizes[drawn].double() / drawn.bincount()[drawn]
    return ProxySamples(indices[order], labels[indices[order]], weights, missing, majority)
