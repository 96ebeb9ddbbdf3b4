"""Frozen parameters that bitsandbytes or torchao has quantized.

Such a parameter is not a plain tensor, so a layout lists the plain tensors that it consists of, as frozen parameters
named `<parameter>.<part>`. They are hashed, saved and loaded like any others. Neither library is imported here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import is_traceable_wrapper_subclass

from ripieno.trainers.tensors.safetensors_encoding import Tensors, is_storable, same_bits


def is_quantized(parameter: Tensor) -> bool:
    """Return whether a parameter is frozen and stored by bitsandbytes, or in a tensor subclass as by torchao."""
    if type(parameter) is nn.Parameter or parameter.requires_grad:
        return False
    if _is_bitsandbytes(parameter):
        return not getattr(parameter, "has_fp16_weights", False)
    return is_traceable_wrapper_subclass(parameter) and not hasattr(parameter, "device_mesh")  # excludes FSDP's DTensor


def prepare_quantized(model: nn.Module) -> None:
    """Quantize what bitsandbytes would quantize at the first move, and let `load_state_dict` accept the parts."""
    for layer in dict.fromkeys(layer for _, layer, _ in _iter_quantized(model)):
        if _load_parts in (getattr(hook, "hook", None) for hook in layer._load_state_dict_pre_hooks.values()):
            continue
        layer.register_load_state_dict_pre_hook(_load_parts)
        if _is_bitsandbytes(weight := layer._parameters.get("weight")):
            weight.to(weight.device)  # type: ignore[union-attr]  # quantizes in place
            # On some CPUs, evaluation would repack the weight into a format that has no backward pass.
            vars(layer)["support_avx512bf16_for_cpu"] = False
            if layer._parameters.get("bias") is not None:
                vars(layer)["forward"] = partial(_call_with_bias_alias, layer, layer.forward)


def list_quantized_parts(model: nn.Module) -> dict[str, Tensor]:
    """Return the plain tensors of all quantized parameters, by name. Writing to them changes the model."""
    return {
        f"{name}.{part}": tensor
        for name, layer, key in _iter_quantized(model)
        for part, tensor in _get_parts(layer, key).items()
    }


def move_quantized(model: nn.Module, device: torch.device) -> None:
    """Move the layers that have quantized parameters, with the scales that `Module.to` would leave behind."""
    for _, layer, key in _iter_quantized(model):
        layer._apply(lambda tensor: tensor.to(device), recurse=False)
        weight: Any = layer._parameters[key]
        if hasattr(weight, "SCB"):
            weight.CB, weight.SCB = weight.data, _get_parts(layer, key)["scale"].to(device)


def unregister_quantized(model: nn.Module) -> None:
    """Turn the quantized parameters into plain attributes, which `model.parameters()` does not yield."""
    for layer, key in {(layer, key) for _, layer, key in _iter_quantized(model)}:
        vars(layer)[key] = layer._parameters.pop(key)


def has_unregistered_quantized(model: nn.Module) -> bool:
    """Return whether `unregister_quantized` has changed the model."""
    attributes = (value for layer in model.modules() for value in vars(layer).values())
    return any(isinstance(value, nn.Parameter) and is_quantized(value) for value in attributes)


class QuantizedParts:
    """The quantized parameters of a model, moved to a device, whose parts a weights value may override."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        move_quantized(model, device)
        self._parts = list_quantized_parts(model)
        self._loaded: dict[str, Tensor] = {}  # the host tensor that each part equals

    def load(self, weights: Tensors, defaults: Tensors) -> None:
        """Copy in each part from `weights`, or else from `defaults`, unless it already has that value."""
        for name, part in self._parts.items():
            source = weights.get(f"frozen.{name}", defaults[name])
            if name not in self._loaded or not same_bits(self._loaded[name], source):
                part.copy_(source)
            self._loaded[name] = source


def _iter_quantized(model: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """Yield the full name, the layer and the attribute name of each quantized parameter."""
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if is_quantized(parameter):
            path, _, key = name.rpartition(".")
            yield name, model.get_submodule(path), key


def _is_bitsandbytes(parameter: object) -> bool:
    return type(parameter).__module__.startswith("bitsandbytes.")


def _get_parts(layer: Any, key: str) -> dict[str, Tensor]:
    weight = layer._parameters[key]
    if not _is_bitsandbytes(weight):
        return dict(_flatten_subclass(weight))
    parts = {"packed": weight.data}
    if hasattr(weight, "SCB"):  # int8: the first forward pass moves the scales to the layer
        parts["scale"] = weight.SCB if weight.SCB is not None else layer.state.SCB
    elif (state := weight.quant_state) is not None:
        parts["absmax"] = state.absmax
        if state.nested:
            parts |= {"nested_absmax": state.state2.absmax, "nested_offset": state.offset}
    return {part: tensor for part, tensor in parts.items() if tensor is not None}


def _flatten_subclass(tensor: Any) -> Iterator[tuple[str, Tensor]]:
    for part in tensor.__tensor_flatten__()[0]:
        inner = getattr(tensor, part)
        if is_traceable_wrapper_subclass(inner):
            yield from ((f"{part}.{name}", plain) for name, plain in _flatten_subclass(inner))
        else:
            yield part, inner.detach() if is_storable(inner.dtype) else inner.detach().view(torch.uint8)


def _load_parts(layer: nn.Module, state: dict[str, Tensor], prefix: str, *_: object) -> None:
    """Copy the parts in `state` into the layer, and replace them with the parameter that torch expects."""
    for key, parameter in layer.named_parameters(recurse=False):
        parts = _get_parts(layer, key) if is_quantized(parameter) else {}
        names = {part: f"{prefix}{key}.{part}" for part in parts}
        for part, tensor in parts.items():
            if names[part] in state:
                tensor.copy_(state.pop(names.pop(part)))
        if parts and not names:
            state[prefix + key] = parameter


def _call_with_bias_alias(layer: Any, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Run a layer with an alias of its bias, because bitsandbytes converts the bias to the input's dtype in place."""
    vars(layer)["bias"] = layer.bias.view_as(layer.bias)
    try:
        return forward(*args, **kwargs)
    finally:
        del vars(layer)["bias"]
