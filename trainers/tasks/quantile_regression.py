"""Quantile regression: the pinball loss and interval coverage."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor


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


def compute_coverage(outputs: Tensor, targets: Tensor, levels: Sequence[float]) -> float:
    """Return the fraction of targets between the first and the last predicted quantile, inclusive.

    For a calibrated model this is the last level minus the first. The arguments are those of `compute_pinball_loss`.
    """
    observed = _check_targets(outputs, targets, levels)[:, 0]
    return float(((outputs[:, 0] <= observed) & (observed <= outputs[:, -1])).double().mean())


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
