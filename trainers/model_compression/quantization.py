"""Methods that lower the precision of weights, and entropy coding."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from importlib import import_module
from math import prod
from typing import Annotated, Literal

import torch
from msgspec import Meta

from ripieno.trainers.merging.method_interface import Options
from ripieno.trainers.model_compression.method_interface import CompressionInvalid, compression_method
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.weights.factorized_tensor import Factor


def _check_groups(shape: tuple[int, ...], options: Options) -> str:
    size, columns = options["group_size"], prod(shape[1:])
    return f"group_size {size} does not divide the {columns} elements of a row" if size and columns % size else ""


@compression_method("quantize", source="torchao", phase="quantize", check_shape=_check_groups, requires="torchao")
def quantize(
    model: CompressibleModel,
    *,
    bits: Annotated[int, Meta(ge=2, le=8)] = 8,
    group_size: Annotated[int, Meta(ge=0)] = 0,
) -> None:
    """Quantize as torchao's `IntxWeightOnlyConfig` does: symmetrically, with a scale per row or per group in a row."""
    primitives = import_module("torchao.quantization.quant_primitives")
    limits = -(1 << bits - 1), (1 << bits - 1) - 1

    def quantize_factor(factor: Factor) -> Factor:
        rows = factor.values.float().flatten(1)
        block, symmetric = (1, group_size or rows.shape[1]), primitives.MappingType.SYMMETRIC
        scale, zero = primitives.choose_qparams_affine(rows, symmetric, block, torch.int8, *limits)
        codes = primitives.quantize_affine(rows, block, scale, zero, torch.int8, *limits)
        return Factor(factor.values, codes.int().reshape(factor.values.shape), scale.reshape(-1, 1), limits)

    for name in model.matrices:
        model.tensors[name] = model.tensors[name].map(quantize_factor)


@compression_method("round", source="arXiv:1907.11900", phase="quantize")
def round_to_step(model: CompressibleModel, *, step: Annotated[float, Meta(ge=0.001, le=10)] = 0.25) -> None:
    """Round each matrix to multiples of one step, without clipping. This suits entropy coding.

    The step of the largest matrix is `step` times its root mean square. A matrix that is 16 times smaller gets half
    that relative step, because precision costs few bytes there.
    """
    largest = max(prod(model.tensors[name].shape) for name in model.matrices)
    for name in model.matrices:
        relative = step * (prod(model.tensors[name].shape) / largest) ** 0.25
        model.tensors[name] = model.tensors[name].map(partial(_round_factor, relative))


def _round_factor(relative_step: float, factor: Factor) -> Factor:
    step = relative_step * float(factor.values.double().square().mean().sqrt())
    scale = torch.tensor([[step]]).clamp(min=torch.finfo(torch.float32).tiny)
    return Factor(factor.values, (factor.values.float() / scale[0]).round().int(), scale)


@compression_method("half", source="IEEE 754", phase="encode")
def convert_to_half(model: CompressibleModel, *, dtype: Literal["float16", "bfloat16"] = "float16") -> None:
    """Store all parameters that are not quantized, including biases, with 16 bits."""

    def convert(name: str, factor: Factor) -> Factor:
        if factor.codes is not None:
            return factor
        values = factor.values.to(getattr(torch, dtype))
        if not values.isfinite().all():
            raise CompressionInvalid(
                f"the method `half` cannot compress {name}: its values overflow {dtype}. Use bfloat16, or add {name} "
                "to compress.skip"
            )
        return replace(factor, values=values)

    for name in model.parameters:
        model.tensors[name] = model.tensors[name].map(partial(convert, name))


@compression_method("entropy", source="arXiv:2201.01741", phase="encode")
def enable_entropy_coding(model: CompressibleModel) -> None:
    """Code every array losslessly with its own histogram, by asymmetric numeral systems."""
    model.entropy_coded = True
