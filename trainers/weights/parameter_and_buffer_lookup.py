"""The locations of a module's parameters, persistent buffers and extra state.

They are found by walking the submodules, so a custom `state_dict` cannot hide them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.tensors.safetensors_encoding import is_storable
from ripieno.trainers.weights.quantized_parameters import is_quantized

EXTRA = "_extra_state"
"""The state dict key for the result of `get_extra_state`."""


class TensorSlot(NamedTuple):
    """A slot in a module that holds a tensor. The module may assign another tensor to it at any time.

    Attributes:
        name: The key in the state dict.
        owner: The module that has the slot.
        key: The attribute name in `owner`.
        table: The owner's `_parameters` or `_buffers`; empty for extra state.
    """

    name: str
    owner: nn.Module
    key: str
    table: MutableMapping[str, Any]
    is_parameter: bool = False

    def get(self) -> Tensor | None:
        """Return the current tensor, or None."""
        found = self.owner.get_extra_state() if self.key == EXTRA else self.table.get(self.key)
        return found if isinstance(found, Tensor) else None

    def put(self, tensor: Tensor) -> None:
        """Assign the tensor itself, or a copy for extra state."""
        if self.key == EXTRA:
            self.owner.set_extra_state(tensor.clone())
        else:
            self.table[self.key] = tensor


class ScriptModuleTable(MutableMapping[str, Any]):
    """A mapping interface for the parameter, buffer and module tables of a torch.jit module."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def __getitem__(self, key: str) -> Any:
        return self._table[key]

    def __setitem__(self, key: str, value: Any) -> None:
        self._table[key] = value

    def __delitem__(self, key: str) -> None:
        del self._table[key]

    def __iter__(self) -> Iterator[str]:
        names: Iterator[str] = iter(self._table.keys())
        return names

    def __len__(self) -> int:
        return len(self._table)


def get_tables(owner: nn.Module) -> tuple[MutableMapping[str, Any], ...]:
    """Return the module's own tables of parameters, buffers and children."""
    tables: tuple[Any, ...] = (owner._parameters, owner._buffers, owner._modules)
    return tuple(table if isinstance(table, dict) else ScriptModuleTable(table) for table in tables)


def iter_slots(module: nn.Module) -> Iterator[TensorSlot]:
    """Yield all slots in state dict order, a module's own before its children's, and tied ones under each name.

    Quantized parameters are omitted; see `list_quantized_parts`.

    Raises:
        ModelUnsupported: Extra state is not a tensor.
    """
    for prefix, owner in module.named_modules(remove_duplicate=False):
        start = f"{prefix}." if prefix else ""
        parameters, buffers, _ = get_tables(owner)
        for key, parameter in parameters.items():
            if parameter is not None and not is_quantized(parameter):
                yield TensorSlot(start + key, owner, key, parameters, is_parameter=True)
        for key, buffer in buffers.items():
            if buffer is not None and key not in owner._non_persistent_buffers_set:
                yield TensorSlot(start + key, owner, key, buffers)
        if type(owner).get_extra_state is not nn.Module.get_extra_state:
            slot = TensorSlot(start + EXTRA, owner, EXTRA, {})
            if slot.get() is None:
                kind = type(owner.get_extra_state()).__name__
                raise ModelUnsupported(
                    f"the extra state of {prefix or 'the model'} has type {kind}, which safetensors cannot store; "
                    "return a tensor from get_extra_state, or use buffers"
                )
            yield slot


def require_storable(name: str, tensor: Tensor, *, allow_meta: bool = False) -> None:
    """Raise ModelUnsupported unless the tensor can be sent between processes and saved."""
    if is_lazy(tensor):
        raise ModelUnsupported(
            f"{name} belongs to an uninitialized lazy module; call the module once on an example in Task.model"
        )
    if tensor.is_meta and not allow_meta:
        raise ModelUnsupported(f"{name} is on the meta device and has no data; build the model on a real device")
    if str(tensor.layout) != "torch.strided":
        kind = str(tensor.layout).removeprefix("torch.")
        raise ModelUnsupported(f"{name} is sparse ({kind}); make it dense, or a buffer with persistent=False")
    if tensor.is_complex():
        raise ModelUnsupported(
            f"{name} has the complex dtype {tensor.dtype}, which cannot be saved; store it with torch.view_as_real, "
            "or make it a buffer with persistent=False"
        )
    if not is_storable(tensor.dtype):
        raise ModelUnsupported(
            f"{name} is {tensor.dtype}, which cannot be saved in a model file; convert it to another dtype"
        )


def require_no_overlap(tensors: Mapping[str, Tensor], moving: Collection[str]) -> None:
    """Raise ModelUnsupported if a trainable tensor (named in `moving`) overlaps another tensor in memory."""
    # furthest end so far, keyed by whether the tensor is trainable
    end, last = {True: 0, False: 0}, {True: "", False: ""}
    dense = [(name, t) for name, t in tensors.items() if t.is_contiguous() and t.numel() and not t.is_meta]
    for name, tensor in sorted(dense, key=lambda item: item[1].data_ptr()):
        start, trained = tensor.data_ptr(), name in moving
        for other in (True, False):
            if start < end[other] and (trained or other):
                raise ModelUnsupported(
                    f"{last[other]} and {name} are different tensors that share memory; tie them by assigning the same "
                    "tensor, or clone one"
                )
        if start + tensor.nbytes > end[trained]:
            end[trained], last[trained] = start + tensor.nbytes, name
