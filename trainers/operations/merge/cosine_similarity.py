"""Pairwise cosine similarities of several models."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ripieno.trainers.merging.task_vectors import compute_gram
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class CosinesParams(msgspec.Struct, frozen=True):
    """The number of source models."""

    sources: int


def compute_cosines(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Compare the flat inputs "source.<n>", as task vectors if there is an input "base".

    Outputs "cosines", float64 [sources, sources], with NaN for a zero vector. There is no output if the architectures
    differ.

    Cost: sources² multiplications per element.
    """
    request = msgspec.convert(params, CosinesParams)
    flats = [inputs[f"source.{number}"][PARAMETERS] for number in range(request.sources)]
    base = inputs["base"][PARAMETERS] if "base" in inputs else None
    if len({flat.shape for flat in (flats if base is None else [base, *flats])}) > 1:
        return {}, {}
    products = compute_gram(base, flats)
    lengths = products.diagonal().sqrt()
    return {"cosines": {"cosines": (products / lengths.outer(lengths)).clamp(-1.0, 1.0)}}, {}
