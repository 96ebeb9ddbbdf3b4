"""Magnitude pruning, and the allocation of the remaining weights to layers."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Annotated, Literal

import numpy as np
import torch
from msgspec import Meta
from torch import Tensor

from ripieno.trainers.model_compression.method_interface import compression_method
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor

DENSITIES = (1.0, 0.8, 0.6, 0.45, 0.3, 0.2, 0.12, 0.06)
"""The densities at which each layer's distortion is measured, besides some near the target."""

BUDGET_UNITS = 20_000  # resolution of the dynamic program


@compression_method("prune", source="arXiv:2308.10438", phase="prune")
def prune(
    model: CompressibleModel,
    *,
    density: Annotated[float, Meta(gt=0, le=1)] = 0.5,
    allocation: Literal["distortion", "global", "uniform"] = "distortion",
) -> None:
    """Zero the weights of smallest magnitude, keeping at most the fraction `density` of all.

    `uniform` gives each layer that density, and `global` uses one threshold. `distortion` measures how much the model's
    outputs change when one layer alone is pruned, and minimizes the sum over layers.

    Cost: for `distortion`, about ten passes over the calibration data per layer.
    """
    magnitudes = {name: _list_magnitudes(model.tensors[name]) for name in model.matrices}
    sizes = [len(values) for values in magnitudes.values()]
    budget = int(density * sum(sizes))
    if allocation == "uniform":
        counts = [int(density * size) for size in sizes]
    elif allocation == "global":
        counts = [int(part.sum()) for part in _mask_largest(torch.cat([*magnitudes.values()]), budget).split(sizes)]
    else:
        densities = sorted({*DENSITIES, *(min(1.0, density * share) for share in (0.5, 0.75, 0.9, 1.0))})
        choices = [[int(density * size) for density in densities] for size in sizes]
        chosen = allocate(choices, _measure_distortions(model, choices), budget)
        counts = [row[index] for row, index in zip(choices, chosen, strict=True)]
    for name, count in zip(model.matrices, counts, strict=True):
        model.tensors[name] = _keep_largest(model.tensors[name], count)


def allocate(costs: Sequence[Sequence[int]], distortions: Sequence[Sequence[float]], budget: int) -> list[int]:
    """Return the choice for each layer that minimizes the summed distortion, with summed costs within the budget.

    Each layer's first choice is its cheapest, and is used if nothing fits. Exact for budgets below 2 · BUDGET_UNITS;
    above, costs are rounded up to a fraction of the budget.
    """
    unit = max(1, budget // BUDGET_UNITS)
    units, left = [[-(-cost // unit) for cost in row] for row in costs], budget // unit
    best, picks = np.zeros(left + 1), []  # the least distortion within each budget
    for own_units, own_distortions in zip(units, distortions, strict=True):
        totals = np.full((len(own_units), left + 1), inf)
        for total, cost, distortion in zip(totals, own_units, own_distortions, strict=True):
            if cost <= left:
                total[cost:] = best[: left + 1 - cost] + distortion
        best = totals.min(axis=0)
        picks.append(totals.argmin(axis=0))
    chosen: list[int] = []
    for own_units, pick in zip(reversed(units), reversed(picks), strict=True):
        chosen.insert(0, int(pick[max(0, left)]))
        left -= own_units[chosen[0]]
    return chosen


def _measure_distortions(model: CompressibleModel, choices: Sequence[Sequence[int]]) -> list[list[float]]:
    """Return the squared change of the outputs when one matrix alone keeps each number of weights."""
    thresholds = [
        [_find_threshold(magnitudes, count) for count in row]
        for magnitudes, row in zip(
            (_list_magnitudes(model.tensors[name]) for name in model.matrices), choices, strict=True
        )
    ]
    totals = [[0.0] * len(row) for row in choices]
    for batch in model.iter_batches():  # outermost, so that only one batch's outputs are in memory
        reference = model.compute_outputs(batch)
        for layer, name in enumerate(model.matrices):
            for choice, count in enumerate(choices[layer]):
                pruned = _keep_largest(model.tensors[name], count, thresholds[layer][choice]).to_dense()
                change = model.compute_outputs(batch, {name: pruned.to(model.device)}).sub_(reference)
                totals[layer][choice] += float(change.nan_to_num_(1e9, 1e9, -1e9).square_().sum())
                del change
    return totals


def _list_magnitudes(tensor: FactoredTensor) -> Tensor:
    return torch.cat([factor.values.float().abs().reshape(-1) for factor in tensor.factors])


def _keep_largest(tensor: FactoredTensor, count: int, threshold: float | None = None) -> FactoredTensor:
    mask = _mask_largest(_list_magnitudes(tensor), count, threshold)
    masks = iter(mask.split([f.values.numel() for f in tensor.factors]))
    return tensor.map(lambda factor: Factor(factor.values.where(next(masks).reshape(factor.values.shape), 0)))


def _find_threshold(magnitudes: Tensor, count: int) -> float:
    return float(np.partition(magnitudes.numpy(), -count)[-count]) if count else inf


def _mask_largest(magnitudes: Tensor, count: int, threshold: float | None = None) -> Tensor:
    """Mark exactly `count` of the largest elements. Ties go to the first."""
    threshold = _find_threshold(magnitudes, count) if threshold is None else threshold
    mask = magnitudes > threshold
    mask[(magnitudes == threshold).nonzero()[: count - int(mask.sum()), 0]] = True
    return mask
