"""The "compress_model" operation: one candidate of the `compress` verb."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from ripieno.trainers.model_compression.method_registry import apply_pipeline, build_pipeline
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel, select_parameters
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.tensors.safetensors_encoding import Tensors, make_safetensors_header
from ripieno.trainers.training.task_interface import describe_task
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.compressed_model_file import COMPRESSED, CompressedModel, pack_model


class CompressParams(msgspec.Struct, frozen=True):
    """Parameters of the "compress_model" operation.

    Attributes:
        methods: The options of each method to apply, by name.
        layers: Name patterns of the parameters to compress, except those that match `skip`.
        samples: The number of calibration samples.
        task: The task's import path, which is part of a model file.
    """

    model: dict[str, Any]
    methods: dict[str, dict[str, Any]]
    layers: list[str]
    skip: list[str]
    samples: int
    task: str


def compress_model(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Compress the input "weights" into "file", and output the "weights" that decoding this file gives.

    Metrics: size_bytes and source_bytes, the sizes of the model files with and without compression. For a
    peft model, both include the base, and adapter_bytes is the source's size without its frozen parameters.

    Raises:
        CompressionInvalid, OptionInvalid, WeightsMismatch.
    """
    request = msgspec.convert(params, CompressParams)
    flat = context.model(request.model)
    layout, selected = flat.layout, select_parameters(flat.module, request.layers, request.skip)
    model = CompressibleModel(flat, inputs["weights"], selected, request.samples, context)
    seed = derive_seed(context.seed, "compress", 0)  # the same for every candidate
    with seed_rngs(seed, context.device), context.division.guard_evaluation():
        apply_pipeline(build_pipeline(request.methods), model)
    file = {COMPRESSED: pack_model(model.tensors, entropy=model.entropy_coded)}
    del model
    weights = layout.flatten_state(CompressedModel(file[COMPRESSED], "the candidate").decode_all())
    metadata = replace(describe_task(context, flat.module), task=request.task, arguments=request.model).to_metadata()
    tied = {name: first for name, first in layout.names if name != first}
    source = layout.to_untied_state(inputs["weights"])
    sizes = {"size_bytes": _measure_file(file, metadata), "source_bytes": _measure_file(source, metadata | tied)}
    if hasattr(flat.module, "peft_config"):
        adapter = {name: tensor for name, tensor in source.items() if name not in layout.frozen}
        sizes["adapter_bytes"] = _measure_file(adapter, metadata | tied)
    return {"file": file, "weights": weights}, sizes


def _measure_file(tensors: Tensors, metadata: Mapping[str, str]) -> float:
    return float(len(make_safetensors_header(tensors, metadata)[0]) + sum(tensor.nbytes for tensor in tensors.values()))
