"""What workers send may be compressed: here it is, and here the aggregator has it back.

What a codec loses of an answer is not lost: the worker adds it to its next one (error feedback). So that this is no
secret of a process, it goes in and out as a value, "residual": float32 [P], under "parameters".
Source: Seide et al. 2014, 1-bit SGD; Karimireddy et al. 2019, arXiv:1901.09847.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from trainers.compression import Codec, make_codec
from trainers.compression.vector import decode, encode, forms
from trainers.kinds.kind import Answer, Json, Kind, Outputs
from trainers.numbers.tensors import Tensors
from trainers.training.context import Context, own_room
from trainers.weights.elsewhere import LACKED, here, mark
from trainers.weights.layout import PARAMETERS

COMPRESSION, RESIDUAL = "compression", "residual"
"""The parameter that says how, as `make_codec` takes it; and the value that is added next time."""

CODES = f"{PARAMETERS}."
"""How the names of a codec's tensors begin, in place of "parameters"."""

UPDATE = "update"
"""An output that is weights: it travels as its difference from those that it began with."""


def sending(kind: Kind, output: str) -> Kind:
    """The same kind, with this output compressed if its parameters say so.

    Then there are an input and an output "residual", and metrics sent_bytes and full_bytes: of the output as it is, and
    as it would have been; norm2, if there is one, is of what is sent. Buffers are left as they are.
    An input that stayed with another process is not there for the kind, which the metric lacked.<input> says.
    Raises:
        Overflowed.
    """

    def do(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        inputs, lacked = here(inputs)
        settings: Any = params.get(COMPRESSION)
        outputs, metrics = kind(inputs, params, context if settings is None else replace(context, room=own_room))
        if settings is not None and output in outputs:
            codec = _codec(settings, params, context)
            outputs, metrics = compressed((outputs, metrics), output, inputs, codec, context.room)
        return outputs, {**metrics, **lacked}

    return do


def compressed(
    answer: Outputs, output: str, inputs: Mapping[str, Tensors], codec: Codec, room: Callable[[Tensors], Tensors]
) -> Outputs:
    """The answer to work with these inputs, as it is sent; see `sending`."""
    outputs, metrics = answer
    value = outputs[output]
    vector = value[PARAMETERS]
    if output == UPDATE:
        vector = vector - inputs["weights"][PARAMETERS]
    sent = room(compressed_form(codec, value))
    for name in sent.keys() & value.keys():
        sent[name].copy_(value[name])
    residual = room({PARAMETERS: torch.empty(len(vector), device="meta")})
    before = inputs.get(RESIDUAL, {}).get(PARAMETERS)
    norm2 = encode(codec, vector, before, _codes(sent), residual[PARAMETERS])
    sizes = {"sent_bytes": _size_bytes(sent), "full_bytes": _size_bytes(value)}
    of_sent = {"norm2": norm2} if "norm2" in metrics else {}
    return {**outputs, output: sent, RESIDUAL: residual}, {**metrics, **of_sent, **sizes}


def receiving(kind: Kind, prefix: str) -> Kind:
    """The same kind, with inputs of such names as they were before they were sent, but for what was lost."""

    def do(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        settings: Any = params.get(COMPRESSION)
        if settings is None:
            return kind(inputs, params, context)
        codec, weights = _codec(settings, params, context), inputs["weights"]
        received = dict(inputs)
        for name, value in inputs.items():
            if name.startswith(prefix):
                base = inputs.get(f"base.{name.removeprefix(prefix)}", weights) if prefix == f"{UPDATE}." else None
                received[name] = _received(codec, value, weights[PARAMETERS], base)
        return kind(received, params, context)

    return do


def as_sent(answer: Answer, params: Mapping[str, Json], output: str) -> Answer:
    """What such a kind gives, as it comes from another host: this output compressed if the parameters say so."""
    settings: Any = params.get(COMPRESSION)
    if settings is None:
        return answer
    codec, like = make_codec(settings), answer.outputs[output]
    outputs = {output: lambda weights: compressed_form(codec, like(weights)), RESIDUAL: lambda weights: mark()}
    return Answer(
        {**answer.outputs, **outputs}, answer.metrics | {"sent_bytes", "full_bytes"}, answer.may | {LACKED + RESIDUAL}
    )


def compressed_form(codec: Codec, value: Tensors) -> Tensors:
    """What such a value is like once it is compressed; its codes have no bytes yet."""
    codes = forms(codec, len(value[PARAMETERS]))
    others = {name: tensor for name, tensor in value.items() if name != PARAMETERS}
    return {**others, **{CODES + name: code for name, code in codes.items()}}


def _codec(settings: Any, params: Mapping[str, Json], context: Context) -> Codec:
    """For answers of the work's model, which is made only if the codec asks."""
    model: Any = params["model"]
    return make_codec(settings).fitted(lambda: context.model(model).layout.shapes)


def _codes(value: Tensors) -> Tensors:
    return {name.removeprefix(CODES): tensor for name, tensor in value.items() if name.startswith(CODES)}


def _received(codec: Codec, value: Tensors, like: Tensor, base: Tensors | None) -> Tensors:
    """base: what the vector is a difference from; None: it is none."""
    vector = decode(codec, _codes(value), like)
    if base is not None:
        vector.add_(base[PARAMETERS])
    return {PARAMETERS: vector, **{name: tensor for name, tensor in value.items() if not name.startswith(CODES)}}


def _size_bytes(value: Tensors) -> float:
    return float(sum(tensor.nbytes for tensor in value.values()))
