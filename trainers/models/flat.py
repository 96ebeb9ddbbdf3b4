"""A model that takes and gives its trained parameters as one flat tensor, so that a step moves one and not hundreds.

See `trainers.weights.layout` for the values that it takes and gives. What a module does to its own state counts:
buffers are looked up by name each time, so one that was assigned anew is the one that travels; a parameter that
something else than the optimizer changed is noticed, see `require_unchanged` and `weights`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor, nn, optim

from trainers.errors import ModelChanged, ModelUnsupported, WeightsMismatch
from trainers.numbers.tensors import Tensors, first_differing, same_bits
from trainers.optimizing.optimizers import make_optimizer, own_options
from trainers.weights.layout import BUFFER, PARAMETERS, UNUSED, Layout, others_frozen
from trainers.weights.places import EXTRA, Place, places_of, tables_of

MAKE_A_BUFFER = (
    "Weights come and go between the steps here, and only the optimizer may move them: compute from the parameter "
    "what the module uses (torch.nn.utils.parametrize), keep what the module changes itself in a buffer, and set in "
    "Task.model what is set only once"
)
CLONE = "Clone what is to stay as it is"
MAKE_EARLY = "Make it in __init__, in its last form, so that a new model can take it over from a file"
MAKE_TWO = "They were one when the model was made: make them two, or change the one in place"


class FlatModel:
    """A module on a device. Its parameters stay in the memory that they were made in: aligned as in a plain loop, they
    give the same bits.

    Raises:
        ModelUnsupported: see `Layout.of`.
    """

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        self.layout = Layout.of(module)
        self.module, self._device = module.to(device), device
        places = {place.name: place for place in places_of(self.module)}
        self._trained = [_parameter(places[piece.name]) for piece in self.layout.pieces]
        self._homes = [parameter.detach() for parameter in self._trained]
        self._at = [home.data_ptr() for home in self._homes]
        self._rows = [home.view(-1) if home.is_contiguous() else None for home in self._homes]
        self._frozen = {name: _parameter(places[name]).requires_grad_(False) for name in self.layout.frozen}
        self._others: Tensors = {}  # frozen parameters that the present weights have otherwise, as in their value
        names = (piece.name for piece in self.layout.pieces)
        own = {**dict(zip(names, self._trained, strict=True)), **self._frozen}
        first = dict(self.layout.names)
        self._parameters = [(place, own[first[place.name]]) for place in places.values() if place.is_parameter]
        self._buffers = [(place, first[place.name]) for place in places.values() if not place.is_parameter]
        self._own = {name: _buffer(places[name]) for name in self.layout.buffers}
        self._forms = {name: [_form(buffer)] for name, buffer in self._own.items()}
        self._modules = list(self.module.modules())
        self._own_train = any(
            type(child).train is not nn.Module.train or "train" in vars(child) for child in self._modules
        )
        self._tables: list[MutableMapping[str, Any]] = []
        for child in self._modules:
            self._tables += tables_of(child)
        self._empty = [(table, key) for table in self._tables for key, found in table.items() if found is None]
        self._census = self._counted()

    @property
    def trained(self) -> dict[int, nn.Parameter]:
        """What an optimizer steps, by its number in the layout."""
        return dict(enumerate(self._trained))

    def optimizer(self, settings: Mapping[str, Any]) -> optim.Optimizer:
        """A live one of torch over all that is trained. Raises OptimizerInvalid."""
        return make_optimizer(
            settings, self._trained, own_options(settings, [piece.name for piece in self.layout.pieces])
        )

    def load(self, weights: Tensors) -> None:
        """Takes over the weights, by copying, in training mode; drops any gradient that failed work left behind.

        The mode is switched first, as `model.train()` does it, the user's override included: so a module that merges
        weights in `eval()` and parts them in `train()` is parted when it gets new ones. Call `module.eval()` after it.
        (Where nobody overrides `train`, and all are in training mode, nothing would happen, and it is not called.)
        Raises:
            WeightsMismatch: they are another model's.
        """
        self.layout.require_fits("weights", weights)
        if self._own_train or not all(child.training for child in self._modules):
            self.module.train()
        for place, parameter in self._parameters:
            if parameter.grad is not None:
                parameter.grad = None
            if place.table.get(place.key) is not parameter:
                place.put(parameter)
        for parameter, home, at in zip(self._trained, self._homes, self._at, strict=True):
            if parameter.data_ptr() != at:
                parameter.data = home
        if self._homes:
            parts = weights[PARAMETERS].split_with_sizes([piece.size for piece in self.layout.pieces])
            into, from_ = [], []
            for home, row, part in zip(self._homes, self._rows, parts, strict=True):
                into.append(home if row is None else row)
                from_.append(part.view(home.shape) if row is None else part)
            torch._foreach_copy_(into, from_)
        self._others = others_frozen(weights)
        for name, parameter in self._frozen.items():
            numbers = self.layout.frozen_of(weights, name)
            if not same_bits(parameter, numbers):
                parameter.data = numbers.to(self._device, copy=True)
        self.load_buffers(weights)

    def put_channels_last(self) -> None:
        """Until the next `load`, trained parameters of four dimensions lie in memory so, and so what they compute."""
        for parameter in self._trained:
            if parameter.dim() == 4:
                parameter.data = torch.empty_like(parameter, memory_format=torch.channels_last).copy_(parameter.data)

    def load_buffers(self, weights: Tensors) -> None:
        """Takes over these alone, by copying. Raises WeightsMismatch."""
        for place, name in self._buffers:
            self._load_buffer(place, name, weights[BUFFER + name])

    def weights(self) -> Tensors:
        """The present weights, copied: after training in this process those that a plain loop's state_dict has.

        Parameters that their own module changed in place are in it as they are.
        Raises:
            ModelChanged: a parameter was exchanged for another, or a frozen one was changed; see `buffers`.
        """
        self._require_own()
        flat = torch.cat(self._present()) if self._trained else torch.empty(0, dtype=self.layout.dtype)
        return {
            PARAMETERS: flat.cpu(),
            **{name: buffer.to("cpu", copy=True) for name, buffer in self.buffers()},
            **self.layout.frozen_hash,
            **self._others,
        }

    def require_unchanged(self, weights: Tensors) -> None:
        """Call it after a backward pass: no parameter has changed since these weights were loaded.

        Raises:
            ModelChanged: one has; the first is named.
        Cost: 0.1 ms a million numbers, and 1 µs a parameter.
        """
        self._require_own()
        rows, flat = self._present(), weights[PARAMETERS]
        if not flat.is_cpu and torch.equal(torch.cat(rows), flat):
            return
        differing = first_differing((row.cpu() for row in rows), flat.cpu())
        if differing is not None:
            name = self.layout.pieces[differing].name
            raise ModelChanged(name, "was changed in the forward pass, and not by the optimizer", MAKE_A_BUFFER)

    def like(self) -> Tensors:
        """What `take_gradient` would be now, for names, shapes and dtypes."""
        unused = self._unused()
        flat = torch.empty(self.layout.size, dtype=self.layout.dtype, device="meta")
        return {PARAMETERS: flat, **dict(self.buffers()), **({UNUSED: unused} if len(unused) else {})}

    def take_gradient(self, room: Tensors | None = None) -> Tensors:
        """The gradient that `backward` left, with the buffers as they are now; the model has none afterwards.

        room: where to, tensors `like` these; None: new ones.
        A parameter that the loss did not use gets zeros, and is named as unused. Cost: one copy of the parameters.
        Raises:
            ModelUnsupported: a sparse gradient. ModelChanged: see `buffers`.
        """
        room = room or {name: torch.empty(like.shape, dtype=like.dtype) for name, like in self.like().items()}
        if UNUSED in room:
            room[UNUSED].copy_(self._unused())
        parts = [
            home.new_zeros(home.numel()) if gradient is None else gradient.reshape(-1)
            for home, gradient in zip(self._homes, self.take_gradients(), strict=True)
        ]
        if self._device.type == "cpu":
            torch.cat(parts, out=room[PARAMETERS])
        else:
            room[PARAMETERS].copy_(torch.cat(parts))
        for name, buffer in self.buffers():
            room[name].copy_(buffer)
        return room

    def take_gradients(self) -> list[Tensor | None]:
        """Remove and return each trained parameter's `grad`. Raises ModelUnsupported: one is sparse."""
        gradients = [parameter.grad for parameter in self._trained]
        for parameter, gradient, piece in zip(self._trained, gradients, self.layout.pieces, strict=True):
            parameter.grad = None
            if gradient is not None and gradient.layout is not torch.strided:
                raise ModelUnsupported(f"{piece.name} gets a sparse gradient; make its layer with sparse=False")
        return gradients

    def buffers(self) -> Iterator[tuple[str, Tensor]]:
        """The present buffers by their names in a value, not copied.

        Raises:
            ModelChanged: there is a new one, or one has a form that a new model could not take over from a file.
        """
        first: dict[str, Tensor | None] = {}
        for place, name in self._buffers:
            own = self._own[name]
            buffer = place.table.get(place.key)
            if first.setdefault(name, buffer) is not buffer:
                raise ModelChanged(place.name, f"is another tensor than {name} since the forward pass", MAKE_TWO)
            if buffer is not own:
                buffer = place.get()
                if buffer is None:
                    raise ModelChanged(place.name, "is gone since the forward pass", MAKE_EARLY)
                self._require_apart(place, buffer)
            if _form(buffer) not in self._forms[name]:
                self._require_loadable(place, name, buffer)
            if place.name == name:
                yield BUFFER + name, buffer.detach()
        if (counted := self._counted()) != self._census:
            known = dict(self.layout.names)
            for place in places_of(self.module):
                if place.name not in known:
                    raise ModelChanged(place.name, "is new since the forward pass", MAKE_EARLY)
            self._census = counted

    def tell_frozen_beside(self, layout: Layout) -> None:
        """From now on its values say what is frozen as it differs from another drawing of the same model."""
        self._others = others_frozen(layout.frozen_value(self.layout.frozen))
        self.layout = layout

    def _present(self) -> list[Tensor]:
        """The present numbers of each trained parameter, in one dimension."""
        return [
            row if row is not None and parameter.data_ptr() == at else parameter.detach().reshape(-1)
            for parameter, at, row in zip(self._trained, self._at, self._rows, strict=True)
        ]

    def _require_own(self) -> None:
        """The parameters are those that the module was made with, and the frozen ones have their numbers."""
        for place, parameter in self._parameters:
            if place.table.get(place.key) is not parameter:
                raise ModelChanged(place.name, "was exchanged for another parameter", MAKE_A_BUFFER)
        for number, (parameter, at) in enumerate(zip(self._trained, self._at, strict=True)):
            if parameter.data_ptr() != at and _form(parameter) != _form(self._homes[number]):
                name = self.layout.pieces[number].name
                raise ModelChanged(name, f"has become {_described(parameter)}", MAKE_A_BUFFER)
        for name, parameter in self._frozen.items():
            if parameter.requires_grad:
                raise ModelChanged(name, "was frozen when the model was made, and is not now", "Let it be trained")
            if not same_bits(parameter, self.layout.frozen_of(self._others, name)):
                raise ModelChanged(name, "is frozen, and was changed in the forward pass", MAKE_A_BUFFER)

    def _load_buffer(self, place: Place, name: str, value: Tensor) -> None:
        """Into the tensor that the module was made with: one that it put there itself may be part of another."""
        if place.key == EXTRA:
            place.put(value.to(self._device, copy=True))
            return
        own = self._own[name]
        place.put(own)
        if _form(own) == _form(value):
            own.detach().copy_(value)
        elif not self._taken_over(place, name, value):
            raise WeightsMismatch(BUFFER + name, _described(own), _described(value))
        else:
            self._own[name] = _buffer(place)

    def _require_apart(self, place: Place, buffer: Tensor) -> None:
        """A buffer that is a view of a parameter would move with it when the optimizer steps."""
        memory = buffer.untyped_storage().data_ptr()
        for owner, parameter in self._parameters:
            if parameter.untyped_storage().data_ptr() == memory:
                raise ModelChanged(place.name, f"is in the memory of {owner.name} since the forward pass", CLONE)

    def _require_loadable(self, place: Place, name: str, buffer: Tensor) -> None:
        value = buffer.detach().clone()
        shape, dtype = self._forms[name][0]
        place.put(torch.empty(shape, dtype=dtype, device=buffer.device))
        taken = self._taken_over(place, name, value)
        place.put(buffer)
        if not taken:
            raise ModelChanged(place.name, f"has become {_described(buffer)} in the forward pass", MAKE_EARLY)
        self._forms[name].append(_form(buffer))

    def _taken_over(self, place: Place, name: str, value: Tensor) -> bool:
        """Whether the module itself can load a buffer of another form, as observers of quantisation do."""
        try:
            nn.Module.load_state_dict(self.module, {name: value}, strict=False)
        except RuntimeError:
            return False
        now = place.get()
        return now is not None and same_bits(now, value)

    def _unused(self) -> Tensor:
        unused = [number for number, parameter in enumerate(self._trained) if parameter.grad is None]
        return torch.tensor(unused, dtype=torch.int64)

    def _counted(self) -> list[int]:
        """Changes where something was registered since the module was made; cheaper than to walk its names."""
        return [*map(len, self._tables), *(table.get(key) is None for table, key in self._empty)]


def unflatten(module: nn.Module, weights: Tensors) -> nn.Module:
    """Loads weights into an ordinary module, whose parameters keep storages of their own; returns it.

    For the model that is handed to the user: `unflatten(build_model(task, arguments), weights)`.
    Raises:
        WeightsMismatch: they are another model's.
    """
    module.load_state_dict(Layout.of(module).named_state(weights))
    return module


def _parameter(place: Place) -> nn.Parameter:
    found = place.get()
    assert isinstance(found, nn.Parameter)
    return found


def _buffer(place: Place) -> Tensor:
    found = place.get()
    assert found is not None
    return found


def _form(tensor: Tensor) -> tuple[torch.Size, torch.dtype]:
    return tensor.shape, tensor.dtype


def _described(tensor: Tensor) -> str:
    return f"of shape {list(tensor.shape)} and {tensor.dtype}"
