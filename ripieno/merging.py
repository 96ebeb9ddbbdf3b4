"""Model merging without a task, from Python; see also `ripieno merge`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from ripieno.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno.trainers.merging import (
        METHODS,
        InMemory,
        MergeError,
        MergeMethod,
        Plan,
        Source,
        align_plan,
        describe_bytes,
        differences,
        find_incompatibilities,
        find_mismatches,
        find_unusable_values,
        get_method,
        incompatible,
        merge,
        merge_method,
        merge_to_folder,
        method_of,
        of_model,
        open_source,
        unusable,
        wrap_weights,
    )
    from ripieno.trainers.merging.io.shard_writer import Interrupted, ProgressCallback
    from ripieno.trainers.merging.method_interface import Function, Option, Options
    from ripieno.trainers.merging.single_tensor_merge import TensorOrigin
    from ripieno.trainers.merging.source_model_interface import Header
    from ripieno.trainers.merging.streaming_merge import MergedTensor, Sink
    from ripieno.trainers.weights.flat_parameter_layout import Layout

__all__ = [
    "METHODS",
    "Function",
    "Header",
    "InMemory",
    "Interrupted",
    "Layout",
    "MergeError",
    "MergeMethod",
    "MergedTensor",
    "Option",
    "Options",
    "Plan",
    "ProgressCallback",
    "Sink",
    "Source",
    "TensorOrigin",
    "align_plan",
    "describe_bytes",
    "differences",
    "find_incompatibilities",
    "find_mismatches",
    "find_unusable_values",
    "get_method",
    "incompatible",
    "merge",
    "merge_method",
    "merge_to_folder",
    "method_of",
    "of_model",
    "open_source",
    "unusable",
    "wrap_weights",
]


def __getattr__(name: str) -> Any:
    return import_export(globals(), name)


def __dir__() -> list[str]:
    return __all__


if __name__ == "__main__":  # an earlier name of `ripieno merge`
    from ripieno.__main__ import main

    sys.argv.insert(1, "merge")
    main()
