"""Wrappers that compress a worker's output and decompress it on the aggregator.

With error feedback, a worker adds the compression error to its next output. The error is an explicit input and output,
"residual" (float32 [P] under "parameters"), so that it can be saved and replayed.

Source: Seide et al. 2014, 1-bit SGD; Karimireddy et al. 2019, arXiv:1901.09847.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.gradient_compression import Codec, make_codec
from ripieno.trainers.gradient_compression.chunked_encoding import decode, describe_codes, encode
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs, ResultSchema
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context, allocate_private
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.worker_local_tensor_placeholder import MISSING_PREFIX, make_remote_ref, split_local_inputs

COMPRESSION, RESIDUAL = "compression", "residual"
"""Names of the parameter with the settings for `make_codec`, and of the error-feedback value."""

CODES = f"{PARAMETERS}."
"""Prefix of the codec's tensors, which replace "parameters"."""

UPDATE = "update"
"""The output that holds weights, which are compressed as a difference from the initial weights."""


def with_compression(kind: Kind, output: str) -> Kind:
    """Wrap an operation so that `output` is compressed if the parameters request it. Buffers are not compressed.

    Compression adds the input and output "residual" and the metrics sent_bytes and full_bytes; norm2 then refers to the
    compressed output. An input held by another process is omitted and reported as the metric lacked.<input>.

    Raises:
        Overflowed: The output plus the residual is not finite.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        inputs, missing = split_local_inputs(inputs)
        settings: Any = params.get(COMPRESSION)
        outputs, metrics = kind(
            inputs, params, context if settings is None else replace(context, room=allocate_private)
        )
        if settings is not None and output in outputs:
            codec = _make_model_codec(settings, params, context)
            outputs, metrics = compress_output((outputs, metrics), output, inputs, codec, context.room)
        return outputs, {**metrics, **missing}

    return run


def compress_output(
    result: Outputs, output: str, inputs: Mapping[str, Tensors], codec: Codec, allocate: Callable[[Tensors], Tensors]
) -> Outputs:
    """Compress one output of a work item's result; see `with_compression`."""
    outputs, metrics = result
    value = outputs[output]
    vector = value[PARAMETERS]
    if output == UPDATE:
        vector = vector - inputs["weights"][PARAMETERS]
    sent = allocate(describe_compressed(codec, value))
    for name in sent.keys() & value.keys():
        sent[name].copy_(value[name])
    residual = allocate({PARAMETERS: torch.empty(len(vector), device="meta")})
    before = inputs.get(RESIDUAL, {}).get(PARAMETERS)
    norm2 = encode(codec, vector, before, _select_codes(sent), residual[PARAMETERS])
    sizes = {"sent_bytes": _count_bytes(sent), "full_bytes": _count_bytes(value)}
    sent_metrics = {"norm2": norm2} if "norm2" in metrics else {}
    return {**outputs, output: sent, RESIDUAL: residual}, {**metrics, **sent_metrics, **sizes}


def with_decompression(kind: Kind, prefix: str) -> Kind:
    """Wrap an operation so that inputs whose names start with `prefix` are decompressed first."""

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        settings: Any = params.get(COMPRESSION)
        if settings is None:
            return kind(inputs, params, context)
        codec, weights = _make_model_codec(settings, params, context), inputs["weights"]
        received = dict(inputs)
        for name, value in inputs.items():
            if name.startswith(prefix):
                base = inputs.get(f"base.{name.removeprefix(prefix)}", weights) if prefix == f"{UPDATE}." else None
                received[name] = _decompress(codec, value, weights[PARAMETERS], base)
        return kind(received, params, context)

    return run


def compress_schema(result: ResultSchema, params: Mapping[str, Json], output: str) -> ResultSchema:
    """Return the result schema with `output` compressed, if the parameters request it."""
    settings: Any = params.get(COMPRESSION)
    if settings is None:
        return result
    codec, template = make_codec(settings), result.outputs[output]
    outputs = {
        output: lambda weights: describe_compressed(codec, template(weights)),
        RESIDUAL: lambda weights: make_remote_ref(),
    }
    return ResultSchema(
        {**result.outputs, **outputs},
        result.metrics | {"sent_bytes", "full_bytes"},
        result.optional_metrics | {MISSING_PREFIX + RESIDUAL},
    )


def describe_compressed(codec: Codec, value: Tensors) -> Tensors:
    """Return the names, shapes and dtypes of a compressed value. The codes have no storage."""
    codes = describe_codes(codec, len(value[PARAMETERS]))
    others = {name: tensor for name, tensor in value.items() if name != PARAMETERS}
    return {**others, **{CODES + name: code for name, code in codes.items()}}


def _make_model_codec(settings: Any, params: Mapping[str, Json], context: Context) -> Codec:
    """Create the codec. The model is built only if the codec needs its shapes."""
    model: Any = params["model"]
    return make_codec(settings).fitted(lambda: context.outline(model).layout.shapes)


def _select_codes(value: Tensors) -> Tensors:
    return {name.removeprefix(CODES): tensor for name, tensor in value.items() if name.startswith(CODES)}


def _decompress(codec: Codec, value: Tensors, like: Tensor, base: Tensors | None) -> Tensors:
    """Decompress a value and add `base`, if given."""
    vector = decode(codec, _select_codes(value), like)
    if base is not None:
        vector.add_(base[PARAMETERS])
    return {PARAMETERS: vector, **{name: tensor for name, tensor in value.items() if not name.startswith(CODES)}}


def _count_bytes(value: Tensors) -> float:
    return float(sum(tensor.nbytes for tensor in value.values()))
