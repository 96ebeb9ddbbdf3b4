"""Reference merges of two models in float64, from the papers' formulas."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import acos, sin

import torch
from torch import Tensor

from ripieno.trainers.tensors.float64_downcasting import round_to_dtype


def _linear(base: Tensor, one: Tensor, other: Tensor) -> Tensor:
    return (one + other) / 2


def _slerp(base: Tensor, one: Tensor, other: Tensor) -> Tensor:
    angle = acos(float((one * other).sum() / (one.norm() * other.norm())))
    return (one + other) * (sin(angle / 2) / sin(angle))


def _task_arithmetic(base: Tensor, one: Tensor, other: Tensor) -> Tensor:
    return base + 0.3 * ((one - base) + (other - base))


def _model_stock(base: Tensor, one: Tensor, other: Tensor) -> Tensor:
    first, second = one - base, other - base
    cosine = float((first * second).sum() / (first.norm() * second.norm()))
    return base + max(0.0, 2 * cosine / (1 + cosine)) * (first + second) / 2


def _ties(base: Tensor, one: Tensor, other: Tensor) -> Tensor:
    changes = torch.stack([one - base, other - base]).flatten(1)
    threshold = changes.abs().topk(round(0.2 * base.numel())).values[:, -1:]
    trimmed = torch.where(changes.abs() >= threshold, changes, 0)
    elected = trimmed.sum(0).sign()
    elected[elected == 0] = elected.sum().sign()  # the majority sign, as in the paper
    agrees = trimmed * elected > 0
    return base + ((trimmed * agrees).sum(0) / agrees.sum(0).clamp(min=1)).view(base.shape)


EXACT: Mapping[str, Callable[[Tensor, Tensor, Tensor], Tensor]] = {
    "uniform": _linear,
    "slerp": _slerp,
    "task_arithmetic": _task_arithmetic,
    "model_stock": _model_stock,
    "ties": _ties,
}
"""Reference implementations by method, with the options of `launch.CASES`."""


def find_inexact(merged: Tensor, exact: Tensor, steps: float) -> Tensor:
    """Mark the elements that are `steps` bfloat16 steps further from the exact value than the nearest bfloat16.

    Distances are compared, so either of two equally near values is correct.
    """
    nearest = (round_to_dtype(exact, torch.bfloat16).double() - exact).abs()
    return (merged.double() - exact).abs() > nearest + steps * 2.0**-7 * exact.abs() + 1e-12
