"""Averages of whole models, including their buffers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.tensors.deterministic_sums import CHUNK, SUM_CHUNK, weighted_mean
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS


def average_models(
    values: Sequence[Tensors], samples: Sequence[float], device: torch.device | None = None
) -> dict[str, Tensor]:
    """Return the sample-weighted mean of parameters and buffers. A single model is returned bit for bit.

    The parameters are summed on `device`, wherever each of them is; by default beside the first.
    """
    flats = [value[PARAMETERS] for value in values]
    into = None if device in (None, flats[0].device) else torch.empty_like(flats[0], device=device)
    return add_mean_buffers(weighted_mean(flats, samples, into), values, samples)


def add_mean_buffers(parameters: Tensor, values: Sequence[Tensors], samples: Sequence[float]) -> dict[str, Tensor]:
    """Combine the given parameters with the mean of the models' buffers.

    Floating-point buffers are averaged by samples / Σ samples, regardless of how the parameters were scaled, because
    statistics such as a running variance must not be extrapolated. Other buffers are copied from the first model.
    `samples` must be non-negative and not all zero.
    """
    names = [name for name in values[0] if name.startswith(BUFFER)]
    buffers = {name: average_buffer(name, [value[name] for value in values], samples) for name in names}
    return {PARAMETERS: parameters, **buffers}


def average_buffers_into(out: Tensors, values: Sequence[Tensors], samples: Sequence[float]) -> None:
    """Write each buffer's `average_buffer` into `out`. Small ones are averaged together. Raises WeightsMismatch."""
    small: dict[torch.dtype, list[str]] = {}
    for name, into in out.items():
        tensors = [value[name] for value in values]
        if into.is_floating_point() and into.dim() == 1 and into.numel() <= SUM_CHUNK:
            _require_same_shape(name, tensors)
            small.setdefault(into.dtype, []).append(name)
        else:
            average_buffer(name, tensors, samples, into)
    for names in small.values():
        mean = weighted_mean([torch.cat([value[name] for name in names]) for value in values], samples)
        targets = [out[name] for name in names]
        torch._foreach_copy_(targets, mean.split_with_sizes([target.numel() for target in targets]))


def reduce_elementwise(values: Sequence[Tensors], middle: Callable[[Tensor], Tensor]) -> dict[str, Tensor]:
    """Reduce floating-point parameters and buffers elementwise with `middle`, which maps [m, n] to [n].

    For other tensors, a scalar is the median and any other the most common value. Raises WeightsMismatch if a
    buffer's shapes differ.

    Cost: copies a million elements at a time.
    """
    step = max(8 * CHUNK // len(values), 1)
    averaged = {name: tensor.clone() for name, tensor in values[0].items()}
    for name, tensor in averaged.items():
        flats = [value[name].reshape(-1) for value in values]
        _require_same_shape(name, [value[name] for value in values])
        if not tensor.is_floating_point():
            tensor.view(-1).copy_(_vote(flats))
        for start in range(0, len(flats[0]) if tensor.is_floating_point() else 0, step):
            stacked = torch.stack([flat[start : start + step] for flat in flats])
            tensor.view(-1)[start : start + step] = middle(stacked)
    return averaged


def _vote(tensors: Sequence[Tensor]) -> Tensor:
    """Choose one of several flat tensors that cannot be averaged. Ties go to the first."""
    if tensors[0].numel() == 1 and not tensors[0].is_complex():
        return sorted(tensors, key=Tensor.item)[(len(tensors) - 1) // 2]
    contents = [tensor.cpu().numpy().tobytes() for tensor in tensors]
    return tensors[contents.index(Counter(contents).most_common(1)[0][0])]


def average_buffer(
    name: str, tensors: Sequence[Tensor], samples: Sequence[float], into: Tensor | None = None
) -> Tensor:
    """Average one buffer as `add_mean_buffers` does, optionally `into` a tensor. Raises WeightsMismatch."""
    _require_same_shape(name, tensors)
    first = tensors[0]
    if first.is_floating_point():
        return weighted_mean(tensors, samples, into)
    return first.clone() if into is None else into.copy_(first)


def _require_same_shape(name: str, tensors: Sequence[Tensor]) -> None:
    """Raise WeightsMismatch unless all tensors have the same shape and dtype."""
    first, *rest = tensors
    for other in rest:
        if (other.shape, other.dtype) != (first.shape, first.dtype):
            given, expected = (f"{tensor.dtype} of shape {list(tensor.shape)}" for tensor in (other, first))
            raise WeightsMismatch(name, expected, given)
