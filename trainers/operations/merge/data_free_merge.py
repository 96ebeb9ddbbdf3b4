"""A merge of several models' weights with a data-free merge method."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ripieno.trainers.merging import Plan, get_method, merge_by_products, wrap_weights
from ripieno.trainers.operations.merge.batch_norm_calibration import finalize_merge
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import FROZEN


class MergeParams(msgspec.Struct, frozen=True):
    """The method's name, its non-default options, the number of sources, and the model arguments."""

    method: str
    options: dict[str, Any]
    sources: int
    model: dict[str, Any]


def merge_models(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge the inputs "source.<n>" and "base", flat or as state dicts, into "weights"; see `finalize_merge`.

    Adapters are merged by their weight deltas; see `merge_by_products`.

    Raises:
        MergeError: The method, an option or the number of sources is invalid.
        WeightsMismatch: A source does not fit the model.
    Exact: Sources are processed in order of their numbers.
    """
    request = msgspec.convert(params, MergeParams)
    method = get_method(request.method)
    method.require_sources(request.sources, with_base="base" in inputs, options=request.options)
    model = context.model(request.model)
    sources = [
        wrap_weights(name, model.layout, inputs[name]) for name in map("source.{}".format, range(request.sources))
    ]
    base = wrap_weights("base", model.layout, inputs["base"]) if method.needs_base else None
    overridden = {
        key.removeprefix(f"{FROZEN}.") for value in inputs.values() for key in value if key.startswith(FROZEN)
    }
    unchanged = set() if method.scales else set(model.layout.frozen) - overridden  # alike in all, so they stay
    merged = merge_by_products(Plan(method, method.options(request.options), tuple(sources), base), unchanged)
    return {"weights": finalize_merge(model, merged, sources, context, unchanged)}, {}
