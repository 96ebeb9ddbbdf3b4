"""A sharded model as the processes outside its gang see it: never whole in their own memory."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor, nn

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.models.meta_device_model import build_on_meta, intercept_parameters
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.models.trainable_parameters import is_sole_user
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from ripieno.trainers.tensors.memory_mapped_tensors import MIN_BYTES, copy_to_disk
from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.parameter_and_buffer_lookup import iter_slots
from ripieno.trainers.weights.quantized_parameters import list_quantized_parts


class Outline(NamedTuple):
    """A model's structure and its layout. The module's parameters may be on the meta device."""

    module: nn.Module
    layout: Layout


def build_outline(task: Task, arguments: Mapping[str, Any], seed: int) -> Outline:
    """Build on the meta device, or on disk if the layout needs frozen values. Raises ModelUnsupported."""
    module = build_without_values(task, arguments, seed)
    layout = Layout.from_module(module, values=False)
    if layout.frozen and any(parameter.is_meta for parameter in module.parameters()):
        module = build_on_disk(task, arguments, seed)
    state = get_state(module)
    return Outline(module, replace(layout, frozen={name: state[name].contiguous() for name in layout.frozen}))


def build_without_values(task: Task, arguments: Mapping[str, Any], seed: int) -> nn.Module:
    """Build a model on the meta device if possible, and otherwise on disk."""
    module = build_on_meta(task, arguments, seed)
    return build_on_disk(task, arguments, seed) if isinstance(module, str) else module


def build_on_disk(task: Task, arguments: Mapping[str, Any], seed: int) -> nn.Module:
    """Build a model as `build_model` does under `seed`, moving its parameters to temporary files as they appear.

    A parameter moves once no other tensor uses its memory, so `Task.model` cannot tell. One that maps a checkpoint
    stays where it is.

    Exact: The same bits as `build_model`.
    """
    waiting: list[weakref.ref[nn.Parameter]] = []

    def add(parameter: nn.Parameter) -> nn.Parameter:
        waiting[:] = [reference for reference in waiting if not _try_to_move(reference())]
        waiting.append(weakref.ref(parameter))
        return parameter

    with seed_shared_rngs(seed, CPU), intercept_parameters(add):
        model = build_model(task, arguments)
    for parameter in model.parameters():
        _try_to_move(parameter)
    return model


def get_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors that a `Layout` names, uncopied."""
    tensors = ((slot.name, slot.get()) for slot in iter_slots(module))
    return {name: tensor.detach() for name, tensor in tensors if tensor is not None} | list_quantized_parts(module)


def _try_to_move(parameter: nn.Parameter | None) -> bool:
    """Move a parameter to disk if that is useful. Return False if it has to wait."""
    if parameter is None or type(parameter) is not nn.Parameter or not parameter.is_cpu or parameter.is_sparse:
        return True
    if parameter.nbytes < MIN_BYTES or not parameter.is_contiguous() or not parameter.untyped_storage().resizable():
        return True
    if not is_sole_user(parameter):
        return False
    parameter.data = copy_to_disk(parameter)
    release_freed_memory()  # glibc rarely reuses an aligned block for another of the same size
    return True
