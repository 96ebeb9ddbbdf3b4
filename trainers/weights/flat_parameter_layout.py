"""The layout of a model's weights: one flat tensor of trainable parameters, plus buffers. Frozen ones are not sent.

A "weights" value has these keys:
    "parameters": all trainable parameters, flat [P].
    "buffer.<name>": each persistent buffer or extra state, in its current shape.
    "frozen": uint8 [32], a hash of the frozen parameters that `Task.model` builds with the run's seed, if any.
    "frozen.<name>": a frozen parameter that differs from the one `Task.model` builds. Rarely present.

A gradient has the first two, with the gradient in place of the parameters, and:
    "unused": int64 [m], indices in `Layout.pieces` of parameters without a gradient, if any. Their entries are zero.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

import torch
from torch import Tensor, nn

from ripieno.trainers.errors import ModelUnsupported, WeightsMismatch
from ripieno.trainers.tensors.safetensors_encoding import Tensors, fingerprint, same_bits
from ripieno.trainers.weights.lazy_tensors import LazyTensors, get_forms
from ripieno.trainers.weights.parameter_and_buffer_lookup import EXTRA, iter_slots, require_no_overlap, require_storable
from ripieno.trainers.weights.quantized_parameters import list_quantized_parts

PARAMETERS = "parameters"
BUFFER = "buffer."
FROZEN = "frozen"
UNUSED = "unused"


@dataclass(frozen=True, slots=True)
class ParameterSlice:
    """One parameter's contiguous slice of the flat tensor. `strides` are those of its gradient in the model."""

    name: str
    shape: tuple[int, ...]
    size: int
    strides: tuple[int, ...]

    @classmethod
    def from_tensor(cls, name: str, tensor: Tensor) -> ParameterSlice:
        meta = torch.empty_like(tensor, device="meta")  # the strides that autograd gives a gradient
        return cls(name, tuple(tensor.shape), tensor.numel(), meta.stride())

    def restride(self, view: Tensor) -> Tensor:
        """Return `view` with the model's strides, so that reductions over it round identically."""
        if view.stride() == self.strides:
            return view
        return torch.empty_strided(self.shape, self.strides, dtype=view.dtype, device=view.device).copy_(view)


@dataclass(frozen=True, eq=False)
class Layout:
    """The order of a model's parameters in the flat tensor, which follows `named_parameters`.

    Tied parameters are stored once, under their first name.

    Attributes:
        pieces: The trainable parameters: those in `module.parameters()` that require gradients.
        dtype: The dtype of all trainable parameters.
        frozen: The other parameters on the CPU, by first name, and the parts of quantized ones. A large base is read
            from its model at each access; see `frozen_forms`.
        buffers: Names of the persistent buffers and extra state; tied ones once.
        names: Every state dict key, paired with the first key of the same tensor.
        known_hash: The `frozen_hash`, if it is not to be computed from `frozen`.
    """

    pieces: tuple[ParameterSlice, ...]
    dtype: torch.dtype
    frozen: Mapping[str, Tensor]
    buffers: tuple[str, ...]
    names: tuple[tuple[str, str], ...]
    known_hash: Tensors | None = None

    @classmethod
    def from_module(cls, module: nn.Module, *, values: bool = True, copies: bool = True) -> Layout:
        """Compute the layout of a module.

        Args:
            module: The model.
            values: Keep copies of the frozen parameters. Pass False for a model on the meta device.
            copies: If False, `frozen` holds the module's own tensors, wherever they are.

        Returns:
            The layout.

        Raises:
            ModelUnsupported: The model has no parameters, mixed trainable dtypes, lazy or sparse tensors, state that
                cannot be saved, or two tensors that overlap in memory.
        """
        first: dict[int, str] = {}
        trained: dict[str, nn.Parameter] = {}
        frozen: dict[str, Tensor] = {}
        buffers: dict[str, Tensor] = {}
        names: list[tuple[str, str]] = []
        parameter_ids = {id(parameter) for parameter in module.parameters()}
        for slot in iter_slots(module):
            tensor = slot.get()
            assert tensor is not None
            require_storable(slot.name, tensor, allow_meta=slot.is_parameter and not values)
            name = first.setdefault(id(tensor), slot.name) if slot.key != EXTRA else slot.name
            if isinstance(tensor, nn.Parameter) and tensor.requires_grad and id(tensor) in parameter_ids:
                trained[name] = tensor
            elif slot.is_parameter:
                frozen[name] = tensor
            else:
                buffers[name] = tensor
            names.append((slot.name, name))
        parts = list_quantized_parts(module)
        frozen |= parts
        names += zip(parts, parts, strict=True)
        if not trained and not frozen:
            raise ModelUnsupported("the model has no parameters")
        require_no_overlap({**trained, **frozen, **buffers}, trained.keys())
        device = "cpu" if values else "meta"
        return cls(
            pieces=tuple(ParameterSlice.from_tensor(name, tensor) for name, tensor in trained.items()),
            dtype=_require_single_dtype(trained),
            frozen={
                name: tensor.detach().to(device, copy=True).contiguous() if copies else tensor.detach()
                for name, tensor in frozen.items()
            },
            buffers=tuple(buffers),
            names=tuple(names),
        )

    @cached_property
    def size(self) -> int:
        """Number of elements in the flat tensor, P."""
        return sum(piece.size for piece in self.pieces)

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Shapes of the trainable parameters."""
        return tuple(piece.shape for piece in self.pieces)

    @property
    def parameters(self) -> int:
        """Number of elements in all parameters, including frozen ones."""
        return self.size + sum(tensor.numel() for tensor in self.frozen_forms.values())

    @property
    def frozen_forms(self) -> Tensors:
        """Tensors with the shapes and dtypes of `frozen`, which are free to access."""
        return get_forms(self.frozen)

    def drop_values(self) -> Layout:
        """Return a layout without the values of `frozen`, which does not keep its model in memory."""
        forms = {name: tensor.to("meta") for name, tensor in self.frozen_forms.items()}
        return replace(self, frozen=forms, known_hash=self.frozen_hash)

    @cached_property
    def frozen_hash(self) -> Tensors:
        """The "frozen" entry of a weights value; empty if nothing is frozen."""
        return hash_frozen(self.frozen) if self.known_hash is None else self.known_hash

    def views(self, flat: Tensor) -> Iterator[Tensor]:
        """Yield a shaped view of a flat tensor [P] for each trainable parameter. Cost: 1 µs each."""
        parts = flat.split_with_sizes([piece.size for piece in self.pieces])
        return (part.view(piece.shape) for part, piece in zip(parts, self.pieces, strict=True))

    def get_frozen(self, weights: Tensors, name: str) -> Tensor:
        """Return the value of a frozen parameter in these weights."""
        key = f"{FROZEN}.{name}"
        return weights[key] if key in weights else self.frozen[name]

    def to_state_dict(self, weights: Tensors) -> dict[str, Tensor]:
        """Return the weights as a state dict of read-only views. Raises WeightsMismatch."""
        tensors = self.to_untied_state(weights)
        return {name: tensors[first] for name, first in self.names}

    def to_untied_state(self, weights: Tensors) -> dict[str, Tensor]:
        """Return read-only views of the parameters and buffers by name, tied ones once. Raises WeightsMismatch."""
        self.require_fits("weights", weights)
        views = self.views(weights[PARAMETERS])
        return {
            **{piece.name: view for piece, view in zip(self.pieces, views, strict=True)},
            **{name: self.get_frozen(weights, name) for name in self.frozen},
            **{name: weights[BUFFER + name] for name in self.buffers},
        }

    def view_untied_state(self, weights: Tensors) -> Tensors:
        """Do as `to_untied_state`, but read a frozen base from its model only when a tensor is accessed."""
        if not isinstance(self.frozen, LazyTensors):
            return self.to_untied_state(weights)
        forms = self.drop_values().to_untied_state(weights)
        return LazyTensors(forms, lambda name: self.get_frozen(weights, name) if name in self.frozen else forms[name])

    def flatten_state(self, state: Tensors, unchanged: Collection[str] = ()) -> dict[str, Tensor]:
        """Copy a state dict into a weights value; the inverse of `to_state_dict`.

        Tied tensors may appear under any one of their names, as safetensors' `save_model` writes them. The frozen
        parameters in `unchanged` may be missing, and keep their values.

        Raises:
            WeightsMismatch: A name, a shape or a parameter's dtype does not match the model.
        """
        found = self._match_state({**{name: self.frozen_forms[name] for name in unchanged}, **state})
        parts = [found[piece.name].detach().reshape(-1) for piece in self.pieces]
        return {
            PARAMETERS: torch.cat(parts) if parts else torch.empty(0, dtype=self.dtype),
            **{BUFFER + name: found[name].clone() for name in self.buffers},
            **self.encode_frozen({name: found[name] for name in self.frozen if name not in unchanged}),
        }

    def stream_state(self, state: Tensors, allocate: Callable[[Tensors], Tensors]) -> Tensors:
        """Do as `flatten_state`, but copy one tensor at a time into the tensors that `allocate` returns."""
        found = self._match_state(state)
        others = {
            **{BUFFER + name: found[name] for name in self.buffers},
            **self.frozen_hash,
            **{f"{FROZEN}.{name}": found[name] for name, t in self.frozen.items() if not same_bits(found[name], t)},
        }
        value = allocate({PARAMETERS: torch.empty(self.size, dtype=self.dtype, device="meta"), **others})
        for piece, view in zip(self.pieces, self.views(value[PARAMETERS]), strict=True):
            view.copy_(found[piece.name].detach())
        for name, tensor in others.items():
            value[name].copy_(tensor.detach())
        return value

    def _match_state(self, state: Tensors) -> Tensors:
        """Return a state dict's tensors by their first names. Raises WeightsMismatch."""
        first = dict(self.names)
        found = {first[name]: tensor for name, tensor in state.items() if name in first}
        missing = sorted(name for name, key in self.names if key not in found)
        unknown = sorted(state.keys() - first.keys())
        if missing or unknown:
            expected, given = ", ".join(missing) or "no such tensor", ", ".join(unknown) or "no such tensor"
            raise WeightsMismatch("a state_dict", expected, given)
        for name, shape, dtype in self.forms:
            tensor = found[name]
            if tuple(tensor.shape) != shape or tensor.dtype != dtype:
                expected, given = f"{list(shape)} of {dtype}", f"{list(tensor.shape)} of {tensor.dtype}"
                raise WeightsMismatch(name, expected, given)
        return found

    @property
    def forms(self) -> Iterator[tuple[str, tuple[int, ...], torch.dtype]]:
        """Name, shape and dtype of every parameter, trained ones first, tied ones once."""
        yield from ((piece.name, piece.shape, self.dtype) for piece in self.pieces)
        yield from ((name, tuple(tensor.shape), tensor.dtype) for name, tensor in self.frozen_forms.items())

    def encode_frozen(self, tensors: Tensors) -> dict[str, Tensor]:
        """Return the hash entry, and copies of those frozen tensors that differ from the layout's."""
        others = {
            f"{FROZEN}.{name}": tensor.detach().to("cpu", copy=True).contiguous()
            for name, tensor in tensors.items()
            if not same_bits(tensor, self.frozen[name])
        }
        return {**self.frozen_hash, **others}

    def require_fits(self, description: str, value: Tensors) -> None:
        """Raise WeightsMismatch, naming `description`, unless `value` has this layout's parameters and buffers.

        Entries for frozen parameters are optional, but must match the model.
        """
        expected = {PARAMETERS, *(BUFFER + name for name in self.buffers)}
        given = {name for name in value if name != UNUSED and name.partition(".")[0] != FROZEN}
        if given != expected:
            raise WeightsMismatch(description, ", ".join(sorted(expected)), ", ".join(sorted(value)) or "nothing")
        flat = value[PARAMETERS]
        if flat.shape != (self.size,) or flat.dtype != self.dtype:
            raise WeightsMismatch(
                description, f"{self.size:,} parameters of {self.dtype}", f"{flat.numel():,} parameters of {flat.dtype}"
            )
        if FROZEN in value and not (self.frozen and same_bits(value[FROZEN], self.frozen_hash[FROZEN])):
            raise WeightsMismatch(
                description,
                "different frozen parameters on this machine",
                "a checksum of the frozen parameters",
            )
        for name, tensor in value.items():
            _, separator, owner = name.partition(f"{FROZEN}.")
            if separator and (owner not in self.frozen or tensor.shape != self.frozen_forms[owner].shape):
                raise WeightsMismatch(description, "no such frozen parameter", name)


def hash_frozen(frozen: Tensors) -> Tensors:
    """Return the "frozen" entry of a weights value for these parameters; empty if there are none."""
    return {FROZEN: torch.tensor(list(bytes.fromhex(fingerprint(frozen))), dtype=torch.uint8)} if frozen else {}


def is_shardable(name: str, tensor: Tensor) -> bool:
    """Return whether a tensor has one element per trainable element, and is therefore sharded across a gang.

    `name` is a key of a value, or "<part>/<key>" in a replica.
    """
    name = name.rpartition("/")[2]
    return tensor.dim() == 1 and name != FROZEN and ("." not in name or name.startswith("state."))


def select_mutable(value: Tensors) -> dict[str, Tensor]:
    """Return the entries that training changes: parameters and buffers."""
    return {name: tensor for name, tensor in value.items() if name == PARAMETERS or name.startswith(BUFFER)}


def select_counters(value: Tensors) -> dict[str, Tensor]:
    """Return the integer buffers, which are not averaged."""
    return {name: tensor for name, tensor in select_mutable(value).items() if not tensor.is_floating_point()}


def select_frozen(value: Tensors) -> dict[str, Tensor]:
    """Return the entries that describe frozen parameters."""
    return {name: tensor for name, tensor in value.items() if name.partition(".")[0] == FROZEN}


def select_frozen_overrides(weights: Tensors) -> dict[str, Tensor]:
    """Return the frozen parameters that differ from those of `Task.model`, under their keys in the value."""
    return {name: tensor for name, tensor in weights.items() if name.startswith(f"{FROZEN}.")}


def _require_single_dtype(parameters: Mapping[str, nn.Parameter]) -> torch.dtype:
    if not parameters:
        return torch.float32
    name, first = next(iter(parameters.items()))
    if not first.dtype.is_floating_point:
        raise ModelUnsupported(
            f"the parameter {name} has dtype {first.dtype}, which cannot be trained; make it a buffer or give it a "
            "floating-point dtype"
        )
    for other, parameter in parameters.items():
        if parameter.dtype != first.dtype:
            raise ModelUnsupported(
                f"all parameters must have one dtype, but {name} is {first.dtype} and {other} is {parameter.dtype}; "
                "convert the model with model.to(dtype)"
            )
    return first.dtype
