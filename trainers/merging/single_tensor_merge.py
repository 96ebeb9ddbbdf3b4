"""Merging of a single tensor: copy it, average it, or apply the merge method."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import torch
from torch import Tensor

from ripieno.trainers.merging.method_interface import MergeMethod, Options
from ripieno.trainers.merging.nan_checks import is_finite
from ripieno.trainers.tensors.deterministic_sums import weighted_mean
from ripieno.trainers.tensors.float64_downcasting import round_to_dtype
from ripieno.trainers.tensors.safetensors_encoding import same_bits

STATISTICS = ("running_mean", "running_var")
"""Name suffixes of normalization statistics. These are averaged instead of passed to the merge method, because adding a
task vector could make a variance negative.
"""


class TensorOrigin(StrEnum):
    """The operation that produced a tensor of the merged model.

    Attributes:
        COPIED: Integer or boolean; copied from the base, or else from the first source.
        ALIKE: Bit-identical in all models.
        AVERAGED: Normalization statistics; the mean of the sources.
        MERGED: Computed by the merge method.
        KEPT: Missing or of another shape in some model; copied from the first source.
    """

    COPIED = "copied"
    ALIKE = "alike"
    AVERAGED = "averaged"
    MERGED = "merged"
    KEPT = "kept"


def merge_tensor(
    method: MergeMethod, options: Options, name: str, base: Tensor | None, sources: Sequence[Tensor]
) -> tuple[Tensor, TensorOrigin]:
    """Merge one tensor, keeping its dtype.

    Args:
        base, sources: CPU tensors of the same shape and dtype; at least one source. Not modified.
    Exact: computed in at least float32 and rounded once at the end.
    """
    first, *rest = [base, *sources] if base is not None else list(sources)
    if not first.is_floating_point():
        return first.clone(), TensorOrigin.COPIED
    if all(same_bits(first, other) for other in rest) and not (method.scales and is_finite(first)):
        return first.clone(), TensorOrigin.ALIKE
    if name.rpartition(".")[2] in STATISTICS:
        return weighted_mean(sources, [1.0] * len(sources)), TensorOrigin.AVERAGED
    working = first.dtype if method.whole is not None else torch.promote_types(first.dtype, torch.float32)
    merged = method(base if base is None else base.to(working), [source.to(working) for source in sources], options)
    return round_to_dtype(merged, first.dtype), TensorOrigin.MERGED
