"""Loading of pretrained weights, through `Task.start` if the task overrides it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from ripieno.trainers.models.sharded_model_metadata import build_on_disk, get_state
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.memory_mapped_tensors import copy_to_disk
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


def has_custom_start(task: Task) -> bool:
    """Return whether the task overrides `Task.start`."""
    return type(task).start is not Task.start


def load_pretrained(arguments: Mapping[str, Any], given: Tensors, context: Context) -> dict[str, Tensor]:
    """Convert a pretrained state dict to the model's weights value. Raises WeightsMismatch.

    Cost: One copy, plus a new model if the task overrides `Task.start`.
    """
    if not has_custom_start(context.task):
        return context.model(arguments).layout.flatten_state(given)
    model = context.new_model(arguments)
    first = dict(model.layout.names)
    fresh = dict(model.layout.to_untied_state(model.weights()))
    selected = context.task.start(model.module, {name: tensor.clone() for name, tensor in given.items()})
    return model.layout.flatten_state({**fresh, **{first.get(name, name): tensor for name, tensor in selected.items()}})


def stream_initial_weights(arguments: Mapping[str, Any], given: Tensors | None, context: Context) -> Tensors:
    """Write a sharded model's first weights into `context.room`, without holding them in this process's memory.

    Args:
        given: A state dict, as for `load_pretrained`. None takes the values of `Task.model`.
    """
    layout = context.outline(arguments).layout
    if given is not None and not has_custom_start(context.task):
        return layout.stream_state(given, context.room)
    module, first = build_on_disk(context.task, arguments, context.seed), dict(layout.names)
    state = {first[name]: tensor for name, tensor in get_state(module).items()}
    if given is not None:
        state = {name: copy_to_disk(tensor) for name, tensor in state.items()}  # `start` may modify the model
        selected = context.task.start(module, {name: copy_to_disk(tensor) for name, tensor in given.items()})
        state |= {first.get(name, name): tensor for name, tensor in selected.items()}
    return layout.stream_state(state, context.room)
