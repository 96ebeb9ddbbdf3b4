"""The comparison of a model file's tensors with those of a task's model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.trainers import Task, build_model
from ripieno.trainers.merging import Source
from ripieno.trainers.models.sharded_model_metadata import build_without_values
from ripieno.trainers.training.checkpoint_alignment import convert_checkpoint
from ripieno.trainers.weights.flat_parameter_layout import Layout


def describe_model_mismatch(task: Task, arguments: Mapping[str, Any], source: Source) -> str:
    """Describe how a file's tensors differ from the task's model, or return "". The text follows the file's name.

    Cost: builds the model and reads headers.
    """
    model = f"{type(task).__name__}.model({', '.join(f'{k}={v!r}' for k, v in arguments.items())})"
    try:
        sharded = task._compute.shards_weights
        module = build_without_values(task, arguments, 0) if sharded else build_model(task, arguments)
        layout = Layout.from_module(module, values=not sharded)
    except Exception as error:  # the user's model() may raise anything
        description = f"{type(error).__name__}: {' '.join(str(error).split())}".rstrip(".")
        return f"cannot be loaded: {model} raised {description}"
    forms = {name: (shape, dtype) for name, shape, dtype in layout.forms}
    known = {name for name, _ in layout.names}
    source = convert_checkpoint(module, layout, source)
    clauses = [
        *(f"{name} is missing" for name in forms if name not in source.headers and not _is_tied(layout, name, source)),
        *(f"{name} is unexpected" for name in source.headers if name not in known),
        *(
            f"{name} is {header.dtype} {list(header.shape)}, expected {dtype} {list(shape)}"
            for name, (shape, dtype) in forms.items()
            if (header := source.headers.get(name)) and (header.shape, header.dtype) != (shape, dtype)
        ),
    ]
    if not clauses:
        return ""
    return f"does not match {model}: {'; '.join(clauses[:3])}{'; …' if len(clauses) > 3 else ''}"


def _is_tied(layout: Layout, name: str, source: Source) -> bool:
    """Return whether the file has this tensor under a tied name."""
    return any(first == name and other in source.headers for other, first in layout.names)
