"""Transfer of weights between a supernet and a plain model: from a pretrained checkpoint, and to a search's winner."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.hooks.step_hooks import strip_memory
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.reserved_kwarg_names import COVERING
from ripieno.trainers.models.supernet_module import SharedPart, Supernet
from ripieno.trainers.optimizing.functional_optimizer import view_parameter_state
from ripieno.trainers.optimizing.optimizer_state_serialization import STATE, STRUCTURE
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.training.checkpoint_alignment import align_checkpoint
from ripieno.trainers.training.pretrained_weight_loading import has_custom_start, load_pretrained
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout


def load_pretrained_supernet(arguments: Mapping[str, Any], given: Tensors, context: Context) -> Tensors:
    """Return a supernet's weights, with those of its largest architecture from a checkpoint.

    Raises:
        WeightsMismatch: The checkpoint does not fit that architecture.
        ModelUnsupported: It sets a tensor that cannot be shared.
        DataInvalid: See `align_checkpoint`.
    """
    largest = {name: value for name, value in arguments.items() if name != COVERING}
    given = align_checkpoint(given, largest, context, converts=not has_custom_start(context.task))
    model, pretrained = context.new_model(largest), load_pretrained(largest, given, context)
    _require_shareable(model, pretrained)
    supernet = context.new_model(arguments)
    weights = supernet.weights()
    shared = supernet.layout.to_untied_state(weights)
    tensors = list(model.layout.views(pretrained[PARAMETERS]))
    for number, part in _list_parts(supernet, model):
        part.write(shared[part.name], tensors[number])
    return weights


def inherit_from_supernet(
    supernet: Mapping[str, Any],
    arguments: Mapping[str, Any],
    optimizer: Mapping[str, Any],
    inputs: Mapping[str, Tensors],
    context: Context,
) -> dict[str, Tensors]:
    """Return an architecture's slices of a supernet's "weights" and "optimizer", in the form that a trial continues.

    Buffers, and parameters that the supernet lacks, have their initial values.

    Args:
        supernet, arguments: The model arguments of the supernet, and of the architecture.
        optimizer: The settings of the supernet's optimizer.
    """
    source, model = context.model(supernet), context.new_model(arguments)
    shared, weights = source.layout.to_untied_state(inputs["weights"]), model.weights()
    parts, tensors = dict(_list_parts(source, model)), list(model.layout.views(weights[PARAMETERS]))
    for number, part in parts.items():
        tensors[number].copy_(part.read(shared[part.name]))
    context.require_keepable(arguments, weights)
    state = _slice_state(source.layout, optimizer, strip_memory(inputs.get("optimizer", {})), parts)
    return {"weights": weights, "optimizer": state}


def _list_parts(supernet: FlatModel, model: FlatModel) -> Iterator[tuple[int, SharedPart]]:
    """Yield the number of each of the model's parameters that the supernet has, with its place there."""
    assert isinstance(supernet.module, Supernet)
    parts = supernet.module.locate(model.module)
    return ((number, parts[id(parameter)]) for number, parameter in model.trained.items() if id(parameter) in parts)


def _slice_state(
    layout: Layout, optimizer: Mapping[str, Any], state: Tensors, parts: Mapping[int, SharedPart]
) -> Tensors:
    """Slice an optimizer's state. Return none unless all of it consists of scalars and values for each element."""
    if STRUCTURE in state:
        return {}
    numbers = {piece.name: number for number, piece in enumerate(layout.pieces)}
    sliced: dict[str, Tensor] = {}
    for number, part in parts.items():
        for key, tensor in view_parameter_state(layout, optimizer, state, numbers[part.name]).items():
            if tensor.dim() and tensor.shape != layout.pieces[numbers[part.name]].shape:
                return {}
            sliced[f"{STATE}{number}.{key}"] = (part.read(tensor) if tensor.dim() else tensor).contiguous().clone()
    return sliced


def _require_shareable(model: FlatModel, pretrained: Tensors) -> None:
    """Reject a frozen parameter or a buffer that differs from a new model's, since each architecture builds its own.

    BatchNorm's statistics are exempt where training recomputes them.
    """
    new, given = (model.layout.to_untied_state(weights) for weights in (model.weights(), pretrained))
    modules = model.module.train().named_modules()
    estimated = {name for name, module in modules if isinstance(module, _BatchNorm) and module.training}
    buffers = (name for name in model.layout.buffers if name.rpartition(".")[0] not in estimated)
    for name in (*model.layout.frozen, *buffers):
        if not same_bits(new[name], given[name]):
            raise ModelUnsupported(
                f"the checkpoint changes {name}, but a supernet shares only trainable parameters. Make that tensor "
                "trainable, or load it in Task.model"
            )
