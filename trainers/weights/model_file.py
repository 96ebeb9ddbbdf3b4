"""The model file: safetensors with every parameter and persistent buffer by name, tied ones once.

It includes tensors that a custom `state_dict` omits, and `safetensors.torch.load_model` can read it. The exceptions
are the final models of peft runs and of `compress`; see `peft_adapter_file` and `compressed_model_file`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from safetensors.torch import load_file, save_file
from torch import nn

from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.weights.compressed_model_file import COMPRESSED, CompressedModel
from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.model_description import read_description
from ripieno.trainers.weights.parameter_and_buffer_lookup import iter_slots
from ripieno.trainers.weights.peft_adapter_file import BaseReference
from ripieno.trainers.weights.quantized_parameters import list_quantized_parts


def save_model(layout: Layout, weights: Tensors, file: Path, metadata: Mapping[str, str]) -> None:
    """Write a model file. The metadata holds `metadata` and, as in safetensors' `save_model`, the tied names.

    Raises:
        WeightsMismatch: The weights do not fit the layout.
    """
    tensors = {name: tensor.contiguous() for name, tensor in layout.to_untied_state(weights).items()}
    tied = {name: first for name, first in layout.names if name != first}
    save_file(tensors, str(file), {**tied, **metadata})


def load_model(module: nn.Module, file: Path) -> nn.Module:
    """Load a model file into a model built with the same arguments, and return the model.

    Tied tensors may appear under any one of their names. Errors of `load_state_dict` pass through.
    """
    return load_tensors(module, load_file(str(file)), read_description(file).base, file)


def load_tensors(module: nn.Module, stored: Tensors, base: BaseReference | None, file: Path) -> nn.Module:
    """Like `load_model`, given the file's tensors and the checkpoint that has the others."""
    layout = Layout.from_module(module, copies=False)
    first = dict(layout.names)
    if COMPRESSED in stored:
        stored = CompressedModel(stored[COMPRESSED], str(file)).decode_all()
    found = {first.get(name, name): tensor for name, tensor in stored.items()}
    if base:
        found |= base.verify(file, layout.frozen)
    module.load_state_dict({**found, **{name: found[key] for name, key in first.items() if key in found}})
    return module


def require_loadable(layout: Layout, weights: Tensors, fresh: nn.Module) -> None:
    """Check that `fresh`, a model built with another seed, loads the weights bit for bit. Modifies `fresh`.

    Raises:
        ModelUnsupported: Loading fails or changes a tensor.
    """
    state = layout.to_state_dict(weights)
    on_meta = {name for name, parameter in fresh.named_parameters(remove_duplicate=False) if parameter.is_meta}
    try:
        fresh.load_state_dict({name: t.to("meta") if name in on_meta else t for name, t in state.items()})
    except Exception as error:  # from the user's code, or from torch about the keys
        description = " ".join(str(error).split())
        raise ModelUnsupported(
            f"load_state_dict() failed on a new model with the saved weights ({type(error).__name__}: {description}); "
            "make the model accept its own state_dict()"
        ) from error
    if name := find_first_mismatch(fresh, state):
        raise ModelUnsupported(
            f"{name} differs after loading the saved weights into a new model instance; check load_state_dict, "
            "set_extra_state and load hooks"
        )


def find_first_mismatch(module: nn.Module, state: Tensors) -> str:
    """Return the name of the module's first tensor with values that differ bitwise from `state`, or ""."""
    for slot in iter_slots(module):
        tensor = slot.get()
        if slot.name not in state or tensor is None or not (tensor.is_meta or same_bits(tensor, state[slot.name])):
            return slot.name
    parts = list_quantized_parts(module).items()
    return next((name for name, part in parts if name not in state or not same_bits(part, state[name])), "")
