"""The registry of compression methods, and their combination into one candidate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any, TypeAlias

import torch

from ripieno._shared.plugins import Registry
from ripieno.trainers.errors import suggest_name
from ripieno.trainers.merging.method_interface import Options
from ripieno.trainers.model_compression.learned_rounding import flexround, lrq
from ripieno.trainers.model_compression.low_rank_factorization import factorize_low_rank
from ripieno.trainers.model_compression.method_interface import PHASES, CompressionInvalid, CompressionMethod
from ripieno.trainers.model_compression.model_calibration_wrapper import CompressibleModel
from ripieno.trainers.model_compression.pruning import prune
from ripieno.trainers.model_compression.quantization import (
    convert_to_half,
    enable_entropy_coding,
    quantize,
    round_to_step,
)
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR, ImportPathError, import_object

BUILT_IN = (factorize_low_rank, prune, quantize, round_to_step, flexround, lrq, convert_to_half, enable_entropy_coding)
METHODS: Mapping[str, CompressionMethod] = Registry("compression_methods", {method.name: method for method in BUILT_IN})

Pipeline: TypeAlias = Sequence[tuple[CompressionMethod, Options]]
"""Methods with all their options, in the order in which they run."""


def find_method(name: str) -> CompressionMethod:
    """Look up a method by its name, or import it from package.module:name. Raises CompressionInvalid."""
    if PATH_SEPARATOR not in name:
        if name not in METHODS:
            raise CompressionInvalid(f"{name!r} is not a compression method{suggest_name(name, METHODS)}")
        return METHODS[name]
    try:
        method = import_object(name)
    except ImportPathError as error:
        raise CompressionInvalid(f"{name!r} cannot be imported: {error}") from error
    if not isinstance(method, CompressionMethod):
        raise CompressionInvalid(f"{name!r} is not a compression method; decorate it with @compression_method")
    return method


def build_pipeline(methods: Mapping[str, Mapping[str, Any]]) -> Pipeline:
    """Order one candidate's methods, and validate their options. Raises CompressionInvalid or OptionInvalid."""
    found = [(find_method(name), options) for name, options in methods.items()]
    found.sort(key=lambda pair: (PHASES.index(pair[0].phase), pair[0].name))
    names = {phase: [method.name for method, _ in found if method.phase == phase] for phase in PHASES}
    for phase in ("factorize", "quantize"):
        if len(names[phase]) > 1:
            listed = " and ".join(names[phase])
            raise CompressionInvalid(
                f"{listed} cannot be combined, because each would {phase} the weights; to compare them, list them "
                "separately in compress.method"
            )
    if names["refine"] and not names["quantize"]:
        raise CompressionInvalid(
            f"{names['refine'][0]} works only on quantized weights; add `quantize` or `round` to the same entry of "
            "compress.method"
        )
    return [(method, method.options(options)) for method, options in found]


def require_packages(pipeline: Pipeline) -> None:
    """Raise CompressionInvalid if a method's package is not installed."""
    for method, _ in pipeline:
        if method.requires and find_spec(method.requires) is None:
            fix = "pip install 'ripieno[quantization]', or use `round` instead" if method is quantize else "install it"
            raise CompressionInvalid(f"{method.name} needs the package {method.requires}: {fix}")


@torch.no_grad()
def apply_pipeline(pipeline: Pipeline, model: CompressibleModel) -> None:
    """Run the methods on the model. Raises CompressionInvalid, or whatever a plug-in raises."""
    require_packages(pipeline)
    for method, options in pipeline:
        for name in model.matrices:
            for factor in model.tensors[name].factors:
                method.require_fit(name, tuple(factor.values.shape), options)
        method.function(model, **options)
