"""WUDI: data-free merging that minimizes interference on the input subspace of each task vector."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ripieno.trainers.merging.method_interface import Strength, merge_method
from ripieno.trainers.merging.svd import compute_deltas
from ripieno.trainers.merging.task_vectors import sum_deltas

RIDGE = 0.1
"""Strength of the ridge term toward Σ τᵢ, relative to the mean diagonal of the system."""


@merge_method("wudi", source="arXiv:2503.08099", needs_base=True, scratch=40)
def wudi(base: Tensor, sources: Sequence[Tensor], *, alpha: Strength = 1.0) -> Tensor:
    """Compute θ = θ₀ + α·Δ, where Δ minimizes Σ ‖(Δ - τᵢ) τᵢᵀ‖² / ‖τᵢ‖² + r·‖Δ - Σ τᵢ‖².

    The rows of τᵢ stand in for the inputs of task i, and r = RIDGE·N / columns. Tensors that are not matrices become θ₀
    + α·mean τᵢ.

    Holds: one model with α 1 gives that model; if the tasks' inputs are orthogonal, Δ = Σ τᵢ.
    Cost: one float64 linear system per matrix, of the size of its second dimension.
    Source: Cheng et al. 2025, arXiv:2503.08099. The authors take 300 Adam steps from Σ τᵢ, which keeps Δ near it. We
        solve exactly and use r for the same effect; without r, a merge of four tasks scored below their average.
    """
    if base.dim() != 2:
        return sum_deltas(base, sources).mul_(alpha / len(sources)).add_(base)
    inputs = torch.zeros(base.shape[1], base.shape[1], dtype=torch.float64)
    target = torch.zeros(base.shape, dtype=torch.float64)
    for delta in compute_deltas(base, sources):
        size = float(delta.square().sum())
        if size:
            gram = (delta.T @ delta).div_(size)
            inputs += gram
            target += delta @ gram
    pull = RIDGE * float(inputs.trace()) / max(1, len(inputs))
    if not pull:
        return base.clone()
    inputs.diagonal().add_(pull)
    target.add_(sum_deltas(base, sources), alpha=pull)
    step: Tensor = torch.linalg.solve(inputs, target.T).T
    return step.mul(alpha).add_(base)
