"""Learned rounding: FlexRound and its low-rank variant LRQ, each layer reconstructing its own outputs."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, TypeAlias

import torch
from msgspec import Meta
from torch import Tensor

from ripieno.trainers.model_compression.method_interface import CompressionInvalid, compression_method
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.weights.factorized_tensor import Factor, FactoredTensor

Steps: TypeAlias = Annotated[int, Meta(ge=0, le=100_000)]
Rate: TypeAlias = Annotated[float, Meta(gt=0, le=1)]


@compression_method("flexround", source="arXiv:2306.00317", phase="refine")
def flexround(model: CompressibleModel, *, steps: Steps = 200, lr: Rate = 0.02) -> None:
    """Learn s₁, S₂ and s₃ in s₁·round(W / (s₁·S₂·s₃)): the scales, and a divisor per element and per row."""
    _learn_rounding(model, steps, lr, rank=0)


@compression_method("lrq", source="arXiv:2407.11534", phase="refine")
def lrq(
    model: CompressibleModel, *, steps: Steps = 200, lr: Rate = 0.02, rank: Annotated[int, Meta(ge=1, le=4096)] = 8
) -> None:
    """Learn as `flexround` does, with the divisor exp(L·U + r + c): a low-rank matrix, a column and a row."""
    _learn_rounding(model, steps, lr, rank)


def _learn_rounding(model: CompressibleModel, steps: int, lr: float, rank: int) -> None:
    if not (grams := model.compute_input_grams()):
        raise CompressionInvalid(
            "learned rounding works only on Linear and Conv2d layers that run in the forward pass, but no matrix to "
            f"compress (such as {model.matrices[0]}) belongs to one. Remove flexround or lrq from compress.method"
        )
    for name, gram in grams.items():
        if all(factor.codes is not None for factor in model.tensors[name].factors):
            model.tensors[name] = _reconstruct(model.tensors[name], gram.to(model.device), steps, lr, rank)


class _Rounding:
    """The learned parameters of one factor, as logarithms. All zeros give rounding to nearest."""

    def __init__(self, factor: Factor, rank: int, device: torch.device) -> None:
        assert factor.scale is not None
        self._factor, self._scale = factor, factor.scale.to(device)
        self.values = factor.values.float().to(device)
        rows, columns = self.values.flatten(1).shape
        divisor = [torch.zeros(rows, columns)]
        if rank:
            divisor = [torch.zeros(rows, rank), torch.randn(rank, columns) / rank**0.5, torch.zeros(1, columns)]
        initial = (torch.zeros_like(factor.scale), torch.zeros(rows, 1), *divisor)
        self.parameters = [tensor.to(device).requires_grad_() for tensor in initial]

    def quantize(self) -> tuple[Tensor, Tensor]:
        """Return the codes [groups, size] with a straight-through gradient, and the scales [groups, 1]."""
        log_scale, per_row, *divisor = self.parameters
        per_element = divisor[0] if len(divisor) == 1 else divisor[0] @ divisor[1] + divisor[2]
        scale = self._scale * log_scale.exp()
        exact = (self.values.flatten(1) / (per_element + per_row).exp()).reshape(len(scale), -1) / scale
        codes = exact.detach().round() + (exact - exact.detach())
        return codes.clamp(*self._factor.limits) if self._factor.limits else codes, scale

    def dequantize(self) -> Tensor:
        codes, scale = self.quantize()
        return (codes * scale).reshape(self.values.shape)

    def to_factor(self) -> Factor:
        codes, scale = (tensor.detach().cpu() for tensor in self.quantize())
        return replace(self._factor, codes=codes.int().reshape(self.values.shape), scale=scale)


def _reconstruct(tensor: FactoredTensor, gram: Tensor, steps: int, lr: float, rank: int) -> FactoredTensor:
    """Minimize ‖(W - Ŵ)Xᵀ‖² with Adam, given XᵀX. Keep the given rounding unless the learned one is better."""
    roundings = [_Rounding(factor, rank, gram.device) for factor in tensor.factors]
    target = tensor.compose([rounding.values for rounding in roundings])

    def compute_error(weight: Tensor) -> Tensor:
        """Return the error, whose gradient is correct up to a factor of 2 and needs no second matrix product."""
        difference = (weight - target).flatten(1)
        return (difference * (difference.detach() @ gram)).sum()

    given_error = float(compute_error(tensor.to_dense().to(target)))
    if not steps or not given_error > 0:
        return tensor
    optimizer = torch.optim.Adam([parameter for rounding in roundings for parameter in rounding.parameters], lr)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = lr * (1 - step / steps)
        optimizer.zero_grad()
        with torch.enable_grad():
            (compute_error(tensor.compose([rounding.dequantize() for rounding in roundings])) / given_error).backward()
        optimizer.step()
    learned = replace(tensor, factors=tuple(rounding.to_factor() for rounding in roundings))
    return learned if float(compute_error(learned.to_dense().to(target))) < given_error else tensor
