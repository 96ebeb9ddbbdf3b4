"""The samples of a federated server's proxy set, their weights, and the samples that remain for scoring."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from ripieno.trainers.rng_seeding import derive_seed

MAX_REPEATS = 20
"""Bound on the cost of evaluating weighted samples, in passes over them."""

DEFAULT_SAMPLES = 200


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


def sample_balanced(labels: Tensor, samples: int, seed: int) -> Tensor:
    """Draw `samples` >= 1 class-balanced indices (int64, ascending), or all if there are no more.

    Class counts differ by at most one. If a class has too few samples, the others make up the difference evenly.
    `labels` is int64 [N].
    """
    indices, _ = _deal_classes(labels, derive_seed(seed, "balanced", samples))
    return indices[:samples].sort().values


def reserve_proxy(labels: Tensor, samples: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return the indices of a class-balanced proxy set, and of all samples that must not be scored. Both ascend.

    The proxy set takes at most half of the split and of each class, rounded up. Since it favors rare classes, further
    samples of the others are set aside, so that the rest keeps the split's class shares. Both results are contained
    in those for more `samples`.
    """
    indices, ranks = _deal_classes(labels, derive_seed(seed, "balanced", DEFAULT_SAMPLES))
    _, classes, counts = labels[indices].unique(return_inverse=True, return_counts=True)
    sizes = counts[classes]
    is_drawn = 2 * ranks < sizes
    is_drawn &= is_drawn.cumsum(0) <= min(samples, (len(labels) + 1) // 2)
    shares = ((ranks + 1).double() / sizes)[is_drawn & (sizes > 1)]
    share = min(0.5, float(shares.max())) if len(shares) else 0.0
    is_reserved = is_drawn | ((ranks + 1).double() / sizes <= share)
    return indices[is_drawn].sort().values, indices[is_reserved].sort().values


def _deal_classes(labels: Tensor, seed: int) -> tuple[Tensor, Tensor]:
    """Return all indices in a random order in which the classes take turns, and the turn of each."""
    generator = torch.Generator().manual_seed(seed)
    shuffled = torch.randperm(len(labels), generator=generator)
    classes, positions = torch.unique(labels[shuffled], return_inverse=True)
    class_order = torch.randperm(len(classes), generator=generator)  # order of the classes in each turn
    turns = torch.empty_like(positions)
    for number in range(len(classes)):
        members = positions == number
        turns[members] = torch.arange(int(members.sum()))
    order = torch.argsort(turns * len(classes) + class_order[positions])
    return shuffled[order], turns[order]
