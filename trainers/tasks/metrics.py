"""Return types of `Task.loss` and `Task.metrics` besides plain numbers, and the default metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from math import inf
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ripieno.trainers.errors import MetricsInvalid
from ripieno.trainers.tensors.device_transfer import read_scalars

INTEGER_DTYPES = frozenset((torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64))

IGNORE_INDEX = -100
"""The default `ignore_index` of torch's cross entropy."""


class Weighted(NamedTuple):
    """A batch mean with its weight relative to other batches, for example `Weighted(loss, tokens)`.

    If a metric's weight is 0 in the whole split, its `mean` is reported as is, or omitted if it is NaN.

    Attributes:
        mean: A scalar.
        weight: The mean's denominator, such as the number of tokens, pixels or pairs. 0 if there was nothing to count.
    """

    mean: Tensor | float
    weight: Tensor | float

    @classmethod
    def of_sums(cls, total: Tensor | float, weight: Tensor | float) -> Weighted:
        """Build a ratio of two sums that is exact over the whole split, for any batch size.

        Recall is `Weighted.of_sums(hits, positives)`, and F1 is `Weighted.of_sums(2 * hits, predicted + positives)`.

        Args:
            total: The batch's numerator.
            weight: The batch's denominator.

        Returns:
            The mean `total / weight`, or 0 if `weight` is 0, with that weight.
        """
        return cls(total / weight if weight else total * 0.0, weight)


class Total(NamedTuple):
    """A value that is summed over the split and passed to `Task.summary`, such as a confusion matrix.

    Attributes:
        value: A number, or a tensor with the same shape in every batch.
    """

    value: Tensor | float


class Each(NamedTuple):
    """Per-sample values that are concatenated over the split and passed to `Task.summary`, such as scores.

    Attributes:
        values: A tensor of shape [n, …].
    """

    values: Tensor


MetricValue: TypeAlias = float | Tensor | Weighted | Total | Each | None
"""A metric's value for one batch. A number or scalar tensor is a mean over the samples; None skips the batch."""


def check_weight(where: str, weight: Tensor | float) -> float:
    """Convert a weight to float. Raises MetricsInvalid, naming `where`, if it is negative or not finite."""
    number = float(weight)
    if not 0 <= number < inf:
        raise MetricsInvalid(
            where,
            f"a weight of {number:g} for the batch; a batch's weight in the average must be finite and at least 0",
        )
    return number


def compute_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy. CUDA sums it deterministically only for outputs [N, classes]."""
    on_accelerator = isinstance(outputs, Tensor) and not outputs.is_cpu
    if on_accelerator and outputs.dim() > 2 and targets.shape == outputs.shape[:1] + outputs.shape[2:]:
        outputs, targets = outputs.movedim(1, -1).flatten(0, -2), targets.flatten()
    return torch.nn.functional.cross_entropy(outputs, targets)


def count_cross_entropy_targets(targets: Tensor, samples: int) -> int | Tensor:
    """Return the denominator of mean cross entropy: the targets not ignored, or `samples` for soft targets.

    A count on an accelerator is returned as a tensor, without waiting for it.
    """
    if targets.dtype not in INTEGER_DTYPES:
        return samples
    if not targets.is_cpu:
        return (targets != IGNORE_INDEX).sum() if targets.dtype.is_signed else targets.numel()
    if targets.numel() and int(targets.min()) > IGNORE_INDEX:  # the common case, three times faster than counting
        return targets.numel()
    return targets.numel() - int(torch.count_nonzero(targets == IGNORE_INDEX))


def count_tokens(batch: Any) -> int:
    """Count a batch's tokens; the default of `Task.tokens`."""
    mask = None
    if isinstance(batch, Mapping):
        batch, mask = batch.get("input_ids"), batch.get("attention_mask")
    elif isinstance(batch, tuple | list):
        batch = batch[0]
    if not (isinstance(batch, Tensor) and batch.dtype in (torch.int32, torch.int64) and batch.dim() == 2):
        return 0
    return batch.numel() if mask is None else int(torch.count_nonzero(mask))


def read_metrics(metrics: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the metrics with floats in place of the means and weights that are on a device, after one wait for all."""
    parts = {name: list(metric) if isinstance(metric, Weighted) else [metric] for name, metric in metrics.items()}
    unread = {(name, at): part for name in parts for at, part in enumerate(parts[name]) if _is_unread(part)}
    if not unread:
        return metrics
    for (name, at), number in read_scalars(unread).items():
        parts[name][at] = number
    return {name: Weighted(*own) if isinstance(metrics[name], Weighted) else own[0] for name, own in parts.items()}


def _is_unread(value: object) -> bool:
    return isinstance(value, Tensor) and not value.is_cpu and value.numel() == 1 and not value.is_complex()


def simplify_mean(metric: Weighted, samples: int) -> MetricValue:
    """Return a plain number if the weight, which is a count, equals the sample count."""
    mean, count = float(metric.mean), int(metric.weight)
    return mean if count == samples else Weighted(mean, count)


def compute_accuracy(outputs: Any, targets: Any) -> MetricValue:
    """Return the accuracy over targets that are valid class indices.

    Returns None unless the outputs are scores [B, classes, …] of at least two classes and the targets are indices [B,
    …].
    """
    accuracy = start_accuracy(outputs, targets)
    return None if accuracy is None else simplify_mean(read_metrics({"": accuracy})[""], len(targets))


def start_accuracy(outputs: Any, targets: Any) -> Weighted | None:
    """Return `compute_accuracy` with its count of targets, without waiting for the device."""
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor) and targets.dtype in INTEGER_DTYPES):
        return None
    if outputs.dim() < 2 or outputs.shape[1] < 2 or targets.shape != outputs.shape[:1] + outputs.shape[2:]:
        return None
    right = (outputs.argmax(dim=1) == targets).sum(dtype=torch.float64)
    counted = ((targets >= 0) & (targets < outputs.shape[1])).sum()
    return Weighted(right / counted, counted)


def compute_pinball_loss(outputs: Tensor, targets: Tensor, levels: Sequence[float]) -> Tensor:
    """Return the mean over samples and levels of max(τ·e, (τ - 1)·e), where e = target - output.

    Args:
        outputs: Predicted quantiles, [B, levels].
        targets: [B] or [B, 1].
        levels: The quantile levels τ, increasing, in (0, 1).
    Raises:
        ValueError: The shapes or levels are invalid, or the targets are integers.
    Source: Koenker, Bassett 1978.
    """
    errors = _check_targets(outputs, targets, levels) - outputs
    quantiles = torch.as_tensor(levels, dtype=outputs.dtype, device=outputs.device)
    return torch.maximum(quantiles * errors, (quantiles - 1) * errors).mean()


def compute_coverage(outputs: Tensor, targets: Tensor, levels: Sequence[float]) -> Tensor:
    """Return the fraction of targets between the first and the last predicted quantile, inclusive.

    For a calibrated model this is the last level minus the first. The arguments are those of `compute_pinball_loss`.
    """
    observed = _check_targets(outputs, targets, levels)[:, 0]
    return ((outputs[:, 0] <= observed) & (observed <= outputs[:, -1])).double().mean()


def _check_targets(outputs: Tensor, targets: Tensor, levels: Sequence[float]) -> Tensor:
    """Validate the arguments and return the targets as [B, 1]. Raises ValueError."""
    if not all(low < high for low, high in pairwise((0, *levels, 1))):
        raise ValueError(f"Task.quantiles is {levels}, but must be increasing levels between 0 and 1")
    if not targets.is_floating_point():
        raise ValueError(f"the targets have dtype {targets.dtype}, but quantile regression needs floats: use float()")
    if outputs.dim() != 2 or outputs.shape[1] != len(levels):
        raise ValueError(
            f"the model's outputs have shape {list(outputs.shape)}, but Task.quantiles has {len(levels)} levels, so "
            f"the shape must be [batch, {len(levels)}]"
        )
    if targets.numel() != len(outputs):
        raise ValueError(f"the targets have shape {list(targets.shape)}, but quantile regression needs one per sample")
    return targets.reshape(-1, 1)
