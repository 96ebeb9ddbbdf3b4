"""The weighted mean of clients' models, which are added one at a time where they were trained."""

from __future__ import annotations

import torch
from torch import Tensor

from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.tensors.deterministic_sums import add_to
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class RunningMean:
    """The mean of parameters and floating-point buffers. Other buffers are those of the first model.

    Args:
        base: The parameters that the clients started from, on a worker with a GPU. The sum is then one of their changes
            in float32, which takes half the memory of float64. Its error is relative to the changes, and so far below
            the rounding of the result.
    Exact: Without `base`, sums in float64 and rounds once. With it, the host and the device give the same bits.
    """

    def __init__(self, base: Tensor | None) -> None:
        self._base = base
        self._total = 0.0
        self._forms: dict[str, tuple[torch.Size, torch.dtype]] = {}
        self._counters: Tensors = {}
        self._parameters = torch.empty(0)
        self._buffers = torch.empty(0)  # the floating-point ones, joined

    def add(self, model: Tensors, weight: float) -> None:
        """Add a model, whose parameters may be overwritten. Raises WeightsMismatch."""
        parameters = model[PARAMETERS]
        buffers = join_float_buffers(model)
        if not self._forms:
            self._start(model, buffers)
        for name, (shape, _) in self._forms.items():
            if model[name].shape != shape:
                raise WeightsMismatch(name, f"shape {list(shape)}", f"shape {list(model[name].shape)}")
        self._total += weight
        if self._base is None:
            add_to(self._parameters, parameters, weight)
        else:
            # Three operations, because a fused one would round differently on the host.
            self._parameters.add_(parameters.to(self._parameters.dtype).sub_(self._base).mul_(weight))
        if len(buffers):
            add_to(self._buffers, buffers, weight)

    def finish(self) -> Tensors:
        """Return the mean, or nothing if no model was added. Its buffers are on the host."""
        if not self._forms:
            return {}
        if self._base is None:
            parameters = self._parameters.div_(self._total)
        else:
            parameters = self._parameters.mul_(1 / self._total).add_(self._base)
        mean = download_joined(self._counters)
        mean[PARAMETERS] = parameters.to(self._forms[PARAMETERS][1])
        forms = {name: form for name, form in self._forms.items() if name not in mean}
        parts = self._buffers.cpu().div_(self._total).split_with_sizes([shape.numel() for shape, _ in forms.values()])
        for (name, (shape, dtype)), part in zip(forms.items(), parts, strict=True):
            mean[name] = part.view(shape).to(dtype, copy=True)
        return mean

    def _start(self, model: Tensors, buffers: Tensor) -> None:
        self._forms = {name: (tensor.shape, tensor.dtype) for name, tensor in model.items()}
        self._counters = {name: tensor for name, tensor in model.items() if not tensor.is_floating_point()}
        parameters = model[PARAMETERS]
        dtype = torch.float64 if self._base is None else torch.promote_types(parameters.dtype, torch.float32)
        self._parameters = torch.full_like(parameters, -0.0, dtype=dtype)  # which preserves signed zeros
        self._buffers = torch.full_like(buffers, -0.0, dtype=torch.float64)


def join_float_buffers(model: Tensors) -> Tensor:
    """Return a model's floating-point buffers as one vector, which must not be modified."""
    buffers = [tensor for name, tensor in model.items() if name != PARAMETERS and tensor.is_floating_point()]
    return torch._utils._flatten_dense_tensors(buffers) if buffers else torch.empty(0)
