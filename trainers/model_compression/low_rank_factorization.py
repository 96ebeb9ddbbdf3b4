"""Low-rank factorization within the subspaces that a layer's activations use."""

from __future__ import annotations

from typing import Annotated, Literal

import torch
from msgspec import Meta
from torch import Tensor

from ripieno.trainers.model_compression.method_interface import compression_method
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel


@compression_method("low_rank", source="arXiv:2407.04797", phase="factorize")
def factorize_low_rank(
    model: CompressibleModel,
    *,
    energy: Annotated[float, Meta(gt=0, le=1)] = 0.99,
    subspace: Literal["outputs", "both", "weights"] = "outputs",
) -> None:
    """Replace each matrix by two factors, if they have fewer elements.

    The matrix is projected onto the subspace that holds the fraction `energy` of its `outputs` on calibration data,
    which is the best approximation of that rank. `both` also projects its inputs, as in the paper. `weights` is the
    truncated SVD; it needs no data, and is also used for layers whose inputs are unknown, such as embeddings.
    """
    grams = {} if subspace == "weights" else model.compute_input_grams()
    for name in model.matrices:
        tensor = model.tensors[name]
        weight = tensor.factors[0].values.flatten(1).double()
        if name in grams:
            gram = grams[name].double()
            outputs = _find_subspace(weight @ gram @ weight.T, energy)
            weight, rank = outputs @ (outputs.T @ weight), outputs.shape[1]
            if subspace == "both":
                inputs = _find_subspace(gram, energy)
                weight, rank = weight @ inputs @ inputs.T, min(rank, inputs.shape[1])
        left, values, right = torch.linalg.svd(weight, full_matrices=False)
        rank = rank if name in grams else _count_leading(values.square(), energy)
        if rank * sum(weight.shape) < weight.numel():
            root = values[:rank].sqrt()
            model.tensors[name] = tensor.factorize("ir,rj->ij", left[:, :rank] * root, root[:, None] * right[:rank])


def _find_subspace(gram: Tensor, energy: float) -> Tensor:
    """Return the fewest eigenvectors, as columns, whose eigenvalues hold this fraction of the trace."""
    values, vectors = torch.linalg.eigh(gram)
    leading: Tensor = vectors.flip(1)[:, : _count_leading(values.flip(0).clamp(min=0), energy)]
    return leading


def _count_leading(energies: Tensor, fraction: float) -> int:
    cumulative = energies.cumsum(0)
    return int((cumulative < fraction * cumulative[-1]).sum()) + 1
