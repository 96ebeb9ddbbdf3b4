"""A model wrapper that loads and returns all trainable parameters as one flat tensor.

`flat_parameter_layout` describes the format. Buffers are looked up by name on each access, so reassigned buffers
are tracked. Parameters modified outside the optimizer are detected by `require_unchanged` and `weights`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from dataclasses import replace
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import ModelChanged, ModelUnsupported, WeightsMismatch
from ripieno.trainers.models.frozen_parameters import FrozenParameters, copy_value, list_uncopied
from ripieno.trainers.models.trainable_parameters import TrainedParameters
from ripieno.trainers.optimizing.optimizer_construction import make_optimizer, resolve_group_options
from ripieno.trainers.tensors.device_transfer import Scalar, copy_to_device, copy_to_host, pin_for, read_scalars
from ripieno.trainers.tensors.kept_values import copy_joined, download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors, same_bits
from ripieno.trainers.weights.flat_parameter_layout import (
    BUFFER,
    FROZEN,
    PARAMETERS,
    UNUSED,
    Layout,
    select_frozen_overrides,
)
from ripieno.trainers.weights.lazy_tensors import LazyTensors
from ripieno.trainers.weights.model_file import require_loadable
from ripieno.trainers.weights.parameter_and_buffer_lookup import EXTRA, TensorSlot, get_tables, iter_slots
from ripieno.trainers.weights.quantized_parameters import QuantizedParts, list_quantized_parts

BUFFER_HINT = (
    "Only the optimizer and Task.after_step may modify parameters, because weights are reloaded between steps. Use "
    "torch.nn.utils.parametrize for values derived from a parameter, a buffer for state that the module updates, and "
    "Task.model for one-time initialization"
)
CLONE = "Clone the parameter before storing it in the buffer"
INIT_HINT = "Register the tensor in __init__ with its final shape and dtype, so that a new model can load it"
UNTIE_HINT = "The two buffers were tied when the model was built: untie them, or modify the buffer in place"

_Copies: TypeAlias = dict[torch.dtype, tuple[list[Tensor], list[Tensor]]]
"""Targets and their sources, by dtype, since one kernel copies the tensors of one dtype."""


class FlatModel:
    """A module on a device, with flat access to its weights.

    Args:
        rebuild: Returns the tensors of the same model, newly built. With it, a large frozen base is not copied.
    Attributes:
        has_base: The model holds the only instance of its frozen base; see `FrozenParameters`.
    Raises:
        ModelUnsupported: See `Layout.from_module`.
    """

    def __init__(self, module: nn.Module, device: torch.device, rebuild: Callable[[], Tensors] | None = None) -> None:
        layout = Layout.from_module(module, copies=False)
        parameters = {slot.name: _get_parameter(slot) for slot in iter_slots(module) if slot.is_parameter}
        plain = {name: parameters[name] for name in layout.frozen if name in parameters}
        uncopied = list_uncopied(module, plain) if rebuild else set()
        copies = {name: copy_value(tensor) for name, tensor in layout.frozen.items() if name not in uncopied}
        self.has_base = bool(uncopied)
        self.layout = layout.drop_values() if uncopied else replace(layout, frozen=copies)
        del layout, parameters, plain  # so that each tensor leaves the host as it moves
        self.module, self._device = module.to(device), device
        self._quantized = QuantizedParts(self.module, device)
        slots = {slot.name: slot for slot in iter_slots(self.module)}
        self._trained = [_get_parameter(slots[piece.name]) for piece in self.layout.pieces]
        self._storage = TrainedParameters(self._trained, device)
        self._flat_template = torch.empty(self.layout.size, dtype=self.layout.dtype, device="meta")
        frozen = {
            name: _get_parameter(slots[name]).requires_grad_(False) for name in self.layout.frozen if name in slots
        }
        self._frozen = FrozenParameters(frozen, copies, device, rebuild or dict)
        if self.has_base:
            self.layout = replace(self.layout, frozen=LazyTensors(self.layout.frozen, self._frozen.read))
        self._others: Tensors = {}  # frozen parameters that the loaded weights override
        names = (piece.name for piece in self.layout.pieces)
        own = {**dict(zip(names, self._trained, strict=True)), **frozen}
        first = dict(self.layout.names)
        self._parameters = [(slot, own[first[slot.name]]) for slot in slots.values() if slot.is_parameter]
        self._buffers = [(slot, first[slot.name]) for slot in slots.values() if not slot.is_parameter]
        self._own = {name: _get_buffer(slots[name]) for name in self.layout.buffers}
        self._forms = {name: [_get_shape_and_dtype(buffer)] for name, buffer in self._own.items()}
        self._modules = list(self.module.modules())
        self._modes: list[bool] = []  # each module's `training` after the latest `load`
        self._own_train = any(
            type(child).train is not nn.Module.train or "train" in vars(child) for child in self._modules
        )
        self._tables: list[MutableMapping[str, Any]] = []
        for child in self._modules:
            self._tables += get_tables(child)
        self._empty = [(table, key) for table in self._tables for key, found in table.items() if found is None]
        self._registrations = self._count_registrations()

    @property
    def trained(self) -> dict[int, nn.Parameter]:
        """The trainable parameters, by index in the layout."""
        return dict(enumerate(self._trained))

    def optimizer(self, settings: Mapping[str, Any]) -> optim.Optimizer:
        """Create a torch optimizer over the trainable parameters. Raises OptimizerInvalid."""
        return make_optimizer(
            settings, self._trained, resolve_group_options(settings, [piece.name for piece in self.layout.pieces])
        )

    def load(
        self, weights: Tensors, *, share: bool = False, sums: Tensor | None = None, is_watched: bool = True
    ) -> None:
        """Switch to train mode, copy the weights in, and clear leftover gradients.

        `train()` is called before the copy, so that a module that merges weights in `eval()` has unmerged them by then.
        It is skipped if it would have no effect. To evaluate, call `module.eval()` afterwards.

        Args:
            weights: A weights value, on the host or on the device.
            share: Make the parameters views of `weights`, which are on the device, until `unshare` or the next `load`.
                Pass a new mapping after each update of its tensors.
            sums: With `share`, the result of `WeightChecksums.sum_parameters`, which saves a pass.
            is_watched: False if no `find_modified` follows, which on a GPU saves a kernel for each parameter.
        Raises:
            WeightsMismatch: The weights do not fit the model.
        """
        self.layout.require_fits("weights", weights)
        training = all(child.training for child in self._modules)
        self._frozen.verified &= training
        if self._own_train or not training:
            self.module.train()
        for slot, parameter in self._parameters:
            if parameter.grad is not None:
                parameter.grad = None
            if slot.table.get(slot.key) is not parameter:
                slot.put(parameter)
        self._storage.load(weights[PARAMETERS], weights if share else None, sums, is_watched=is_watched)
        self._others = select_frozen_overrides(weights)
        if self._frozen.parameters:
            overrides = ((key.removeprefix(f"{FROZEN}."), value) for key, value in self._others.items())
            self._frozen.load({name: value for name, value in overrides if name in self._frozen.parameters})
        self._quantized.load(weights, self.layout.frozen)
        self.load_buffers(weights)
        self._modes = self._list_modes()

    def follow(self, weights: Tensors) -> bool:
        """Take over an optimizer's step on the shared weights, after `store_buffers`. False: call `load` instead.

        Cost: Unlike `load`, it reads no weight and calls no module's `train`.
        """
        return self._list_modes() == self._modes and self._storage.follow(weights[PARAMETERS])

    def _list_modes(self) -> list[bool]:
        return [child.training for child in self._modules]

    def run_checking_base_once[T](self, weights: Tensors, work: Callable[[], T]) -> T:
        """Return `work()`, which loads many weights with the frozen parameters of `weights`, and may be repeated.

        A frozen base is read once, to find a modification, instead of at each `load` and `weights`.
        """
        if not self.has_base:
            return work()
        self.load(weights)
        return self._frozen.run_checking_once(work)

    def align(self, weights: Tensors) -> Tensors:
        """Return the weights, moved if necessary so that `load` can share most of them."""
        return {**weights, PARAMETERS: self._storage.align(weights[PARAMETERS])}

    def unshare(self) -> None:
        """Give the parameters their own memory again, after `load` with `share`."""
        self._storage.unshare()

    def put_channels_last(self) -> None:
        """Convert trainable 4-D parameters to channels-last format until the next `load`."""
        for parameter in self._trained:
            if parameter.dim() == 4:
                parameter.data = torch.empty_like(parameter, memory_format=torch.channels_last).copy_(parameter.data)

    def load_buffers(self, weights: Tensors) -> None:
        """Copy in only the buffers. Raises WeightsMismatch."""
        copies: _Copies = {}
        for slot, name in self._buffers:
            own = self._own[name]
            value = weights[BUFFER + name]
            if slot.key != EXTRA and own.shape == value.shape and own.dtype is value.dtype:
                slot.table[slot.key] = own  # a reassigned buffer may be a view of another tensor
                targets, sources = copies.setdefault(own.dtype, ([], []))
                targets.append(own)
                sources.append(value if own.is_cpu else pin_for(value, own.device))
            else:
                _flush_copies(copies)  # the module's own loading code may read its earlier buffers
                self._replace_buffer(slot, name, value)
        _flush_copies(copies)

    def store_buffers(self, weights: Tensors) -> Tensors:
        """Overwrite the buffers of the loaded `weights`. If a pass has replaced or resized one, return copies instead.

        Raises:
            ModelChanged: See `buffers`.
        """
        copies: _Copies = {}
        for slot, name in self._buffers:
            own = self._own[name]
            stored = weights[BUFFER + name]
            if slot.table.get(slot.key) is not own or own.shape != stored.shape or own.dtype is not stored.dtype:
                return {name: buffer.clone() for name, buffer in self.buffers()}
            if slot.name == name:
                targets, sources = copies.setdefault(own.dtype, ([], []))
                targets.append(stored)
                sources.append(own)
        _flush_copies(copies)
        return {}

    def weights(self, *, on_device: bool = False) -> Tensors:
        """Return a copy of the current weights, including in-place changes made by the module itself.

        Args:
            on_device: Leave the parameters and buffers on the device.
        Raises:
            ModelChanged: A parameter was replaced, or a frozen one was modified; see also `buffers`.
        """
        self._require_original_parameters()
        self.require_unmodified(read_scalars({FROZEN: self._frozen.find_modified()}))
        rows = self._storage.flatten()
        flat = torch.cat(rows) if rows else torch.empty(0, dtype=self.layout.dtype)
        buffers = dict(self.buffers())
        if self._device.type == "cpu":
            value = {PARAMETERS: flat, **{name: buffer.clone() for name, buffer in buffers.items()}}
        elif on_device:
            value = {PARAMETERS: flat, **copy_joined(buffers, self._device)}
        else:
            value = download_joined({PARAMETERS: flat, **buffers})
        return {**value, **self.layout.frozen_hash, **self._others}

    def store(self, weights: Tensors) -> None:
        """Copy the current parameters and buffers into the loaded `weights`, and clear the gradients.

        Raises:
            ModelChanged: As for `weights`, or a tensor has another shape or dtype than before.
        """
        self._require_original_parameters()
        if self._frozen.parameters:
            self.require_unmodified(read_scalars({FROZEN: self._frozen.find_modified()}))
        views = zip(self.layout.pieces, self._trained, self.layout.views(weights[PARAMETERS]), strict=True)
        pairs = [(piece.name, parameter.detach(), view) for piece, parameter, view in views]
        pairs += [(name.removeprefix(BUFFER), buffer, weights[name]) for name, buffer in self.buffers()]
        for name, tensor, into in pairs:
            if _get_shape_and_dtype(tensor) != _get_shape_and_dtype(into):
                raise ModelChanged(name, f"was changed to {_describe_tensor(tensor)}", INIT_HINT)
            if tensor.data_ptr() != into.data_ptr():
                into.copy_(tensor)
        for parameter in self._trained:
            parameter.grad = None

    def require_unchanged(self, weights: Tensors) -> None:
        """Check, after a backward pass, that the parameters still equal the loaded `weights`.

        Raises:
            ModelChanged: Names the first parameter that differs.
        Cost: 0.1 ms per million elements, plus 1 µs per parameter.
        """
        self.require_unmodified(read_scalars(self.find_modified(weights)))

    def find_modified(self, weights: Tensors) -> dict[str, Scalar]:
        """Start `require_unchanged` without waiting for the device. Read the result for `require_unmodified`."""
        return {PARAMETERS: self.find_modified_trained(weights), FROZEN: self._frozen.find_modified()}

    def find_modified_trained(self, weights: Tensors) -> Scalar:
        """Return the entry PARAMETERS of `find_modified`."""
        self._require_original_parameters()
        return self._storage.find_modified(weights[PARAMETERS])

    def find_modified_frozen(self) -> dict[str, Scalar]:
        """Do as `find_modified` for the frozen parameters, which any number of steps must leave unchanged."""
        self._require_original_parameters()
        return {FROZEN: self._frozen.find_modified()}

    def require_unmodified(self, found: Mapping[str, float]) -> None:
        """Raise ModelChanged if `find_modified` found a parameter. Other entries are ignored."""
        number = int(found.get(FROZEN, -1))
        if FROZEN in found:
            self._frozen.verified = number < 0
        if number >= 0:
            name = list(self._frozen.parameters)[number]
            raise ModelChanged(name, "is frozen, but was modified in the forward pass", BUFFER_HINT)
        if (number := int(found.get(PARAMETERS, -1))) >= 0:
            raise ModelChanged(self.layout.pieces[number].name, "was modified in the forward pass", BUFFER_HINT)

    def postpone_check(self) -> None:
        """Let the next `load` skip its wait for the device. A modification is then found after the next pass."""
        self._frozen.verified = True

    def like(self) -> Tensors:
        """Return tensors with the names, shapes and dtypes that `take_gradient` would return now."""
        unused = {UNUSED: self._find_unused()} if any(p.grad is None for p in self._trained) else {}
        return {PARAMETERS: self._flat_template, **dict(self.buffers()), **unused}

    def take_gradient(self, out: Tensors | None = None) -> Tensors:
        """Remove the gradients from the model and return them flat, with the current buffers.

        Parameters without a gradient get zeros and are listed as unused.

        Args:
            out: Output tensors shaped as `like` returns them. By default they are allocated.
        Raises:
            ModelUnsupported: A gradient is sparse.
            ModelChanged: See `buffers`.
        Cost: One copy of the parameters, and one wait for the device.
        """
        out = out or {name: torch.empty(template.shape, dtype=template.dtype) for name, template in self.like().items()}
        if UNUSED in out:
            out[UNUSED].copy_(self._find_unused())
        gradients = self.take_gradients()
        found: dict[int | str, Tensor] = {n: g.flatten() for n, g in enumerate(gradients) if g is not None}
        found.update(self.buffers())
        found = copy_to_host(found)
        flat, pieces = out[PARAMETERS], enumerate(self.layout.pieces)
        torch.cat([found.pop(n) if n in found else flat.new_zeros(piece.size) for n, piece in pieces], out=flat)
        if found:
            torch._foreach_copy_([out[str(name)] for name in found], list(found.values()))
        return out

    def take_gradients(self) -> list[Tensor | None]:
        """Remove and return each trainable parameter's `grad`. Raises ModelUnsupported if one is sparse."""
        gradients = [parameter.grad for parameter in self._trained]
        for parameter, gradient, piece in zip(self._trained, gradients, self.layout.pieces, strict=True):
            parameter.grad = None
            if gradient is not None and gradient.layout is not torch.strided:
                raise ModelUnsupported(f"{piece.name} has a sparse gradient; build its layer with sparse=False")
        return gradients

    def take_flat_gradient(self) -> tuple[Tensor, frozenset[int]]:
        """Return `take_gradients` as one tensor on the device, and the indices of the parameters that have zeros."""
        gradients = self.take_gradients()
        unused = frozenset(number for number, gradient in enumerate(gradients) if gradient is None)
        for number in unused:
            gradients[number] = torch.zeros_like(self._trained[number])
        return torch._utils._flatten_dense_tensors(gradients), unused

    def buffers(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the current buffers under their keys in a weights value, without copying.

        Raises:
            ModelChanged: A buffer was added or removed, or has a shape or dtype that a new model could not load.
        """
        first: dict[str, Tensor | None] = {}
        for slot, name in self._buffers:
            own = self._own[name]
            buffer = slot.table.get(slot.key)
            if first.setdefault(name, buffer) is not buffer:
                raise ModelChanged(slot.name, f"was untied from {name} in the forward pass", UNTIE_HINT)
            if buffer is not own:
                buffer = slot.get()
                if buffer is None:
                    raise ModelChanged(slot.name, "was removed in the forward pass", INIT_HINT)
                self._require_unaliased(slot, buffer)
            if _get_shape_and_dtype(buffer) not in self._forms[name]:
                self._require_loadable(slot, name, buffer)
            if slot.name == name:
                yield BUFFER + name, buffer.detach()
        if (counted := self._count_registrations()) != self._registrations:
            known = dict(self.layout.names)
            for slot in iter_slots(self.module):
                if slot.name not in known:
                    raise ModelChanged(slot.name, "was added in the forward pass", INIT_HINT)
            self._registrations = counted

    def rebase_frozen(self, layout: Layout) -> None:
        """Encode frozen parameters relative to `layout`, the same model built with another seed."""
        assert not self.has_base
        self._others = select_frozen_overrides(layout.encode_frozen(self.layout.frozen))
        self.layout, self._frozen.copies = layout, dict(layout.frozen)

    def require_reloadable(self, weights: Tensors) -> None:
        """Do as `require_loadable` on this model instead of a new one. Its trainable parameters are erased first."""
        self.load(weights)
        for parameter in self._trained:
            parameter.detach().fill_(torch.nan)
        own = {**self._frozen.parameters, **list_quantized_parts(self.module)}
        require_loadable(replace(self.layout, frozen={name: own[name].detach() for name in own}), weights, self.module)

    def _require_original_parameters(self) -> None:
        """Check that no parameter was replaced, reshaped or unfrozen."""
        for slot, parameter in self._parameters:
            if slot.table.get(slot.key) is not parameter:
                raise ModelChanged(slot.name, "was replaced by another parameter", BUFFER_HINT)
        if (number := self._storage.find_reshaped()) is not None:
            changed = f"was changed to {_describe_tensor(self._trained[number])}"
            raise ModelChanged(self.layout.pieces[number].name, changed, BUFFER_HINT)
        for name, parameter in self._frozen.parameters.items():
            if parameter.requires_grad:
                raise ModelChanged(name, "was unfrozen after the model was built", "Make it trainable in Task.model")

    def _replace_buffer(self, slot: TensorSlot, name: str, value: Tensor) -> None:
        """Load extra state, or a buffer of another shape or dtype."""
        if slot.key == EXTRA:
            slot.put(copy_to_device(value, self._device))
            return
        own = self._own[name]
        slot.put(own)
        if not self._try_load_buffer(slot, name, value):
            raise WeightsMismatch(BUFFER + name, _describe_tensor(own), _describe_tensor(value))
        self._own[name] = _get_buffer(slot)

    def _require_unaliased(self, slot: TensorSlot, buffer: Tensor) -> None:
        """Reject a buffer that is a view of a parameter, since optimizer steps would modify it."""
        memory = buffer.untyped_storage().data_ptr()
        for owner, parameter in self._parameters:
            if parameter.untyped_storage().data_ptr() == memory:
                raise ModelChanged(slot.name, f"shares memory with {owner.name} after the forward pass", CLONE)

    def _require_loadable(self, slot: TensorSlot, name: str, buffer: Tensor) -> None:
        value = buffer.detach().clone()
        shape, dtype = self._forms[name][0]
        slot.put(torch.empty(shape, dtype=dtype, device=buffer.device))
        loaded = self._try_load_buffer(slot, name, value)
        slot.put(buffer)
        if not loaded:
            raise ModelChanged(slot.name, f"was changed to {_describe_tensor(buffer)} in the forward pass", INIT_HINT)
        self._forms[name].append(_get_shape_and_dtype(buffer))

    def _try_load_buffer(self, slot: TensorSlot, name: str, value: Tensor) -> bool:
        """Try to load a buffer of another shape or dtype, as quantization observers can. Return success."""
        try:
            nn.Module.load_state_dict(self.module, {name: value}, strict=False)
        except RuntimeError:
            return False
        now = slot.get()
        return now is not None and same_bits(now, value)

    def _find_unused(self) -> Tensor:
        unused = [number for number, parameter in enumerate(self._trained) if parameter.grad is None]
        return torch.tensor(unused, dtype=torch.int64)

    def _count_registrations(self) -> list[int]:
        """Return a cheap signature that changes when a tensor or submodule is registered."""
        return [*map(len, self._tables), *(table.get(key) is None for table, key in self._empty)]


def unflatten(module: nn.Module, weights: Tensors) -> nn.Module:
    """Load flat weights into an ordinary module: `unflatten(build_model(task, arguments), weights)`.

    Args:
        module: The model. Its parameters keep their own storage.
        weights: A weights value.
    Returns:
        The same module.
    Raises:
        WeightsMismatch: The weights do not fit the model.
    """
    module.load_state_dict(Layout.from_module(module).to_state_dict(weights))
    return module


def _get_parameter(slot: TensorSlot) -> nn.Parameter:
    found = slot.get()
    assert isinstance(found, nn.Parameter)
    return found


def _flush_copies(copies: _Copies) -> None:
    """Copy each source into its target, and empty `copies`."""
    for targets, sources in copies.values():
        with torch.no_grad():
            torch._foreach_copy_(targets, sources, non_blocking=all(not target.is_cpu for target in targets))
    copies.clear()


def _get_buffer(slot: TensorSlot) -> Tensor:
    found = slot.get()
    assert found is not None
    return found


def _get_shape_and_dtype(tensor: Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype


def _describe_tensor(tensor: Tensor) -> str:
    return f"shape {list(tensor.shape)} and dtype {tensor.dtype}"
