"""How a model lies in a value: what is trained in one flat tensor, buffers beside it, and nothing of what is frozen.

The value that travels, "weights":
    "parameters": flat [P], all that is trained.
    "buffer.<name>": one for each persistent buffer, of the shape that it has then; extra state too.
    "frozen": uint8 [32], where parameters are frozen: what `Task.model` makes of them with the run's seed, as a hash.
    "frozen.<name>": a frozen parameter that has other numbers than that; in few runs is there one.
A gradient has the first two, with the gradient in place of the parameters, and
    "unused": int64 [m], where some got no gradient: their numbers in `Layout.pieces`. Zeros stand for them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor, nn

from trainers.errors import ModelUnsupported, WeightsMismatch
from trainers.numbers.tensors import Tensors, fingerprint, same_bits
from trainers.weights.places import EXTRA, places_of, require_apart, require_storable

PARAMETERS = "parameters"
BUFFER = "buffer."
FROZEN = "frozen"
UNUSED = "unused"


@dataclass(frozen=True, slots=True)
class Piece:
    """One parameter's place in the flat tensor, where it is contiguous. size: numbers. strides: of it, and so of its
    gradient, in the model."""

    name: str
    shape: tuple[int, ...]
    size: int
    strides: tuple[int, ...]

    @classmethod
    def of(cls, name: str, tensor: Tensor) -> Piece:
        alike = torch.empty_like(tensor, device="meta")  # as gradients are, of whatever tensor
        return cls(name, tuple(tensor.shape), tensor.numel(), alike.stride())

    def as_in_model(self, view: Tensor) -> Tensor:
        """Numbers of it that lie as they do there: sums over them, which go by memory, are rounded alike."""
        if view.stride() == self.strides:
            return view
        return torch.empty_strided(self.shape, self.strides, dtype=view.dtype, device=view.device).copy_(view)


@dataclass(frozen=True, eq=False)
class Layout:
    """How a model's parameters lie one after another, each contiguous, in the order of `named_parameters`.

    Tied parameters lie there once, under their first name.
    pieces: what is trained: of `module.parameters()`, which a class may narrow, what requires_grad; all of `dtype`.
    frozen: what is not, by first name, with the numbers that it had, copied: nothing ever moves them.
    buffers: names of the persistent ones, and of extra state; tied ones once.
    names: every name of the state_dict, tied ones too, with the first name of the tensor there.
    """

    pieces: tuple[Piece, ...]
    dtype: torch.dtype
    frozen: Mapping[str, Tensor]
    buffers: tuple[str, ...]
    names: tuple[tuple[str, str], ...]

    @classmethod
    def of(cls, module: nn.Module) -> Layout:
        """Raises ModelUnsupported: no parameters, trained ones not all of one floating-point dtype, lazy or sparse
        tensors, a dtype or extra state that no file holds, or two tensors in the same memory."""
        first: dict[int, str] = {}
        trained: dict[str, nn.Parameter] = {}
        frozen: dict[str, Tensor] = {}
        buffers: dict[str, Tensor] = {}
        names: list[tuple[str, str]] = []
        handed = {id(parameter) for parameter in module.parameters()}
        for place in places_of(module):
            tensor = place.get()
            assert tensor is not None
            require_storable(place.name, tensor)
            name = first.setdefault(id(tensor), place.name) if place.key != EXTRA else place.name
            if isinstance(tensor, nn.Parameter) and tensor.requires_grad and id(tensor) in handed:
                trained[name] = tensor
            elif place.is_parameter:
                frozen[name] = tensor
            else:
                buffers[name] = tensor
            names.append((place.name, name))
        if not trained and not frozen:
            raise ModelUnsupported("it has no parameters")
        require_apart({**trained, **frozen, **buffers}, trained.keys())
        return cls(
            pieces=tuple(Piece.of(name, tensor) for name, tensor in trained.items()),
            dtype=_only_dtype(trained),
            frozen={name: tensor.detach().to("cpu", copy=True).contiguous() for name, tensor in frozen.items()},
            buffers=tuple(buffers),
            names=tuple(names),
        )

    @property
    def size(self) -> int:
        """P: numbers in the flat tensor."""
        return sum(piece.size for piece in self.pieces)

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """Of what lies in the flat tensor."""
        return tuple(piece.shape for piece in self.pieces)

    @property
    def parameters(self) -> int:
        """Numbers in all parameters, frozen ones too."""
        return self.size + sum(tensor.numel() for tensor in self.frozen.values())

    @cached_property
    def frozen_hash(self) -> Tensors:
        """What every value of weights says of the frozen parameters; nothing where there are none."""
        if not self.frozen:
            return {}
        return {FROZEN: torch.tensor(list(bytes.fromhex(fingerprint(self.frozen))), dtype=torch.uint8)}

    def views(self, flat: Tensor) -> Iterator[Tensor]:
        """The trained parameters, shaped, in order: views of a flat tensor [P]. Cost: 1 µs each."""
        parts = flat.split_with_sizes([piece.size for piece in self.pieces])
        return (part.view(piece.shape) for part, piece in zip(parts, self.pieces, strict=True))

    def frozen_of(self, weights: Tensors, name: str) -> Tensor:
        """The numbers that this frozen parameter has in these weights."""
        return weights.get(f"{FROZEN}.{name}", self.frozen[name])

    def named_state(self, weights: Tensors) -> dict[str, Tensor]:
        """Weights as a state_dict of the model: views of the value, which must not be written to.

        Raises:
            WeightsMismatch: they are another model's.
        """
        tensors = self.distinct(weights)
        return {name: tensors[first] for name, first in self.names}

    def distinct(self, weights: Tensors) -> dict[str, Tensor]:
        """The value's parameters and buffers by name, tied ones once: views of it, which must not be written to.

        Raises:
            WeightsMismatch: they are another model's.
        """
        self.require_fits("weights", weights)
        views = self.views(weights[PARAMETERS])
        return {
            **{piece.name: view for piece, view in zip(self.pieces, views, strict=True)},
            **{name: self.frozen_of(weights, name) for name in self.frozen},
            **{name: weights[BUFFER + name] for name in self.buffers},
        }

    def flattened(self, state: Tensors) -> dict[str, Tensor]:
        """The value of a state_dict: the inverse of `named_state`, copied.

        Of tied tensors one name is enough, whichever: that is how safetensors' `save_model` writes them.
        Raises:
            WeightsMismatch: a name, a shape or a parameter's dtype is another model's.
        """
        first = dict(self.names)
        found = {first[name]: tensor for name, tensor in state.items() if name in first}
        missing = sorted(name for name, one in self.names if one not in found)
        unknown = sorted(state.keys() - first.keys())
        if missing or unknown:
            expected, given = ", ".join(missing) or "no such tensor", ", ".join(unknown) or "no such tensor"
            raise WeightsMismatch("a state_dict", expected, given)
        for name, shape, dtype in self.forms:
            tensor = found[name]
            if tuple(tensor.shape) != shape or tensor.dtype != dtype:
                expected, given = f"{list(shape)} of {dtype}", f"{list(tensor.shape)} of {tensor.dtype}"
                raise WeightsMismatch(name, expected, given)
        parts = [found[piece.name].detach().reshape(-1) for piece in self.pieces]
        return {
            PARAMETERS: torch.cat(parts) if parts else torch.empty(0, dtype=self.dtype),
            **{BUFFER + name: found[name].clone() for name in self.buffers},
            **self.frozen_value({name: found[name] for name in self.frozen}),
        }

    @property
    def forms(self) -> Iterator[tuple[str, tuple[int, ...], torch.dtype]]:
        """Name, shape and dtype of every parameter, trained ones first, tied ones once."""
        yield from ((piece.name, piece.shape, self.dtype) for piece in self.pieces)
        yield from ((name, tuple(tensor.shape), tensor.dtype) for name, tensor in self.frozen.items())

    def frozen_value(self, tensors: Tensors) -> dict[str, Tensor]:
        """What a value says of frozen parameters with these numbers, copied."""
        others = {
            f"{FROZEN}.{name}": tensor.detach().to("cpu", copy=True).contiguous()
            for name, tensor in tensors.items()
            if not same_bits(tensor, self.frozen[name])
        }
        return {**self.frozen_hash, **others}

    def require_fits(self, what: str, value: Tensors) -> None:
        """Raises WeightsMismatch unless `value` has this layout's parameters and buffers; `what` names it.

        What it says of frozen parameters, if it does, must be true of this model's.
        """
        expected = {PARAMETERS, *(BUFFER + name for name in self.buffers)}
        given = {name for name in value if name != UNUSED and name.partition(".")[0] != FROZEN}
        if given != expected:
            raise WeightsMismatch(what, ", ".join(sorted(expected)), ", ".join(sorted(value)) or "nothing")
        flat = value[PARAMETERS]
        if flat.shape != (self.size,) or flat.dtype != self.dtype:
            raise WeightsMismatch(
                what, f"{self.size:,} parameters of {self.dtype}", f"{flat.numel():,} parameters of {flat.dtype}"
            )
        if FROZEN in value and not (self.frozen and same_bits(value[FROZEN], self.frozen_hash[FROZEN])):
            raise WeightsMismatch(what, "the hash of other frozen parameters", "that of what Task.model froze here")
        for name, tensor in value.items():
            _, of_frozen, owner = name.partition(f"{FROZEN}.")
            if of_frozen and (owner not in self.frozen or tensor.shape != self.frozen[owner].shape):
                raise WeightsMismatch(what, "no such frozen parameter", name)


def in_parts(name: str, tensor: Tensor) -> bool:
    """Whether it has a number for each that is trained, as weights have and what an optimizer remembers of them; ranks
    of a gang have a part of it each. name: in a value, or in a replica, where it is "<part>/<name in a value>"."""
    name = name.rpartition("/")[2]
    return tensor.dim() == 1 and name != FROZEN and ("." not in name or name.startswith("state."))


def moving(value: Tensors) -> dict[str, Tensor]:
    """What training moves of weights: parameters and buffers."""
    return {name: tensor for name, tensor in value.items() if name == PARAMETERS or name.startswith(BUFFER)}


def counters(value: Tensors) -> dict[str, Tensor]:
    """The buffers of which no mean is taken."""
    return {name: tensor for name, tensor in moving(value).items() if not tensor.is_floating_point()}


def standing(value: Tensors) -> dict[str, Tensor]:
    """What training never moves of weights."""
    return {name: tensor for name, tensor in value.items() if name.partition(".")[0] == FROZEN}


def others_frozen(weights: Tensors) -> dict[str, Tensor]:
    """The frozen parameters that these weights have otherwise, as they lie in the value."""
    return {name: tensor for name, tensor in weights.items() if name.startswith(f"{FROZEN}.")}


def _only_dtype(parameters: Mapping[str, nn.Parameter]) -> torch.dtype:
    if not parameters:
        return torch.float32
    name, first = next(iter(parameters.items()))
    if not first.dtype.is_floating_point:
        raise ModelUnsupported(f"{name} is {first.dtype}; make it a buffer or give it a floating-point dtype")
    for other, parameter in parameters.items():
        if parameter.dtype != first.dtype:
            raise ModelUnsupported(
                f"{name} is {first.dtype} and {other} is {parameter.dtype}; convert the model with .to(one dtype)"
            )
    return first.dtype
