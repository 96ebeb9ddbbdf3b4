"""RegMean: layer weights whose outputs best match those of each model on its own inputs."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ripieno.trainers.merging.method_interface import merge_method

RIDGE = 1e-6
"""Strength of the ridge term toward the mean of the models, relative to the mean diagonal of the system."""


@merge_method("regmean", source="arXiv:2212.09849")
def regmean(
    base: Tensor | None, sources: Sequence[Tensor], *, grams: Sequence[Tensor] = (), correlations: float = 0.9
) -> Tensor:
    """Compute W = Σ WᵢHᵢ (Σ Hᵢ)⁻¹, where Hᵢ is the regularized Gram matrix Gᵢ = XᵢᵀXᵢ of model i's layer inputs.

    Args:
        sources: Wᵢ, of shape [outputs, …]. The remaining dimensions flatten to the size of Gᵢ.
        grams: One per source. Empty for tensors that are not layer weights, which are averaged.
        correlations: Scale of the off-diagonal entries of Gᵢ.
    Holds: equal Wᵢ are unchanged; equal Gᵢ give the mean; with correlations 1, W minimizes Σ ‖XᵢWᵀ - XᵢWᵢᵀ‖².
    Cost: one float64 linear system of the size of Gᵢ.
    Source: Jin et al. 2023, arXiv:2212.09849, equation 2 and section 3.3. We add the ridge term, because dead units
        make Σ Hᵢ singular.
    """
    flat = [source.reshape(len(source), -1).double() if grams else source.double() for source in sources]
    mean = torch.stack(flat).mean(dim=0)
    if not grams:
        return mean
    inputs, target = torch.zeros_like(grams[0], dtype=torch.float64), torch.zeros_like(mean)
    for weights, gram in zip(flat, grams, strict=True):
        own = gram.double() * correlations
        own.diagonal().copy_(gram.diagonal())
        inputs += own
        target += weights @ own
    pull = RIDGE * float(inputs.trace()) / len(inputs) or 1.0
    inputs.diagonal().add_(pull)
    target.add_(mean, alpha=pull)
    merged: Tensor = torch.linalg.solve(inputs, target.T).T
    return merged.reshape(sources[0].shape)
