"""Weight averaging: exponential moving average (EMA) and latest weight averaging (LAWA)."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ripieno.trainers.tensors.deterministic_sums import weighted_mean
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import select_frozen, select_mutable


def update_ema(new: Tensors, average: Tensors, decay: float) -> Tensors:
    """Return decay·average + (1 - decay)·new, as in `torch.optim.swa_utils`. Integer buffers come from `new`.

    `decay` is in (0, 1). The inputs are not modified.

    Cost: 0.4 ms per million parameters.
    Source: Polyak, Juditsky 1992; the exponential form of Tarvainen, Valpola 2017, arXiv:1703.01780.
    """
    return {
        **{name: tensor.clone() for name, tensor in select_frozen(new).items()},
        **{
            name: torch.lerp(average[name], value, 1 - decay) if value.is_floating_point() else value.clone()
            for name, value in select_mutable(new).items()
        },
    }


def average_versions(versions: Sequence[Tensors]) -> Tensors:
    """Average one or more versions, summing in float64 in order. Integer buffers come from the last version.

    Cost: 0.45 ms per million parameters and version.
    Source: Kaddour 2022, "Stop wasting my time! …", arXiv:2209.14981 (LAWA).
    """
    last = versions[-1]
    return {
        **{name: tensor.clone() for name, tensor in select_frozen(last).items()},
        **{name: _average_tensors([version[name] for version in versions]) for name in select_mutable(last)},
    }


def _average_tensors(tensors: Sequence[Tensor]) -> Tensor:
    last = tensors[-1]
    return weighted_mean(tensors, [1.0] * len(tensors)) if last.is_floating_point() else last.clone()
