"""What a forward pass changes besides returning its output, and would thus be missing if it did not run."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.scripts.introspection.deferred_outputs import list_tensors
from ripieno.orchestrator.scripts.replica.model_tensors import ModelTensors


class ForwardEffects:
    """Watches one forward pass. Create it before the pass, and call `finish` after it."""

    def __init__(self, tensors: ModelTensors, inputs: Any) -> None:
        self._tensors = tensors
        self._attributes = _list_attributes(tensors.module)
        self._inputs = [
            (tensor, get_private(tensor, "_version")) for tensor in list_tensors(inputs) if not tensor.is_inference()
        ]
        self._seen: dict[StorageWeakRef, str] = {}  # the activations that the script's hooks have seen
        self._hooks = [
            part.register_forward_hook(torch.compiler.disable(partial(self._note_activations, name)))
            for name, part in tensors.module.named_modules()
            if get_private(part, "_forward_hooks") or get_private(part, "_forward_pre_hooks")
        ]
        self.is_finished = False
        self.change = ""

    def finish(self, outputs: Any) -> None:
        """Set `change` to a description of what the pass has changed."""
        self.is_finished = True
        for hook in self._hooks:
            hook.remove()
        for storage in _list_storages([outputs, [tensor for tensor, _ in self._inputs]]):
            self._seen.pop(storage, None)
        for name, (value, items) in _list_attributes(self._tensors.module).items():
            before, items_before = self._attributes.get(name, (None, []))
            is_same = value is before or (isinstance(value, int | float | str) and repr(value) == repr(before))
            if not is_same or items != items_before:
                self.change = f"the forward pass changes the attribute `{name}`"
        if any(get_private(tensor, "_version") != version for tensor, version in self._inputs):
            self.change = "the forward pass changes its input in place"
        self._attributes = {}
        self._inputs = []

    def find_kept_activation(self) -> str:
        """Return the module whose activation a hook has kept, or "". Call it after the backward pass."""
        return next((name or "the model" for storage, name in self._seen.items() if not storage.expired()), "")

    def _note_activations(self, name: str, module: nn.Module, inputs: Any, outputs: Any) -> None:
        computed = [tensor for tensor in list_tensors((inputs, outputs)) if tensor.grad_fn is not None]
        self._seen |= dict.fromkeys(_list_storages(computed), name)


def _list_storages(value: Any) -> list[StorageWeakRef]:
    plain = [tensor for tensor in list_tensors(value) if type(tensor) is Tensor and tensor.layout == torch.strided]
    return [StorageWeakRef(tensor.untyped_storage()) for tensor in plain]


def _list_attributes(module: nn.Module) -> dict[str, tuple[object, list[int]]]:
    """Return each attribute of each submodule, with the identities of its items."""
    return {
        f"{prefix}.{name}".lstrip("."): (value, _list_items(value))
        for prefix, part in module.named_modules()
        for name, value in vars(part).items()
        if not (name.startswith("_") and ("hook" in name or name == "_buffers"))
    }


def _list_items(value: object) -> list[int]:
    if isinstance(value, dict):
        return list(map(id, value.values()))
    return list(map(id, value)) if isinstance(value, list) else []
