"""The `state_dict()` of a custom optimizer as named tensors, without pickle.

Its structure and its Python values are JSON in the tensor STRUCTURE. A parameter group stores only what the optimizer
itself changed, so options that change between steps (a lowered learning rate, say) still come from the spec.
"""

from __future__ import annotations

import json
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import numpy
import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import OptimizerInvalid, WeightsMismatch
from ripieno.trainers.tensors.safetensors_encoding import Tensors

STATE = "state."
"""Prefix of all optimizer state. A parameter's own tensors are named "state.<number>.<key>"."""

STRUCTURE = f"{STATE}dict"

OWN = "own"
"""Key in a torch parameter group: the options that the group overrides, which schedules leave alone."""

BASELINE = "ripieno_baseline"
"""Key of the `Baseline` in each parameter group of a custom optimizer."""

SEQUENCES = {kind.__name__: kind for kind in (list, tuple, torch.Size)}
MAPPINGS = {kind.__name__: kind for kind in (dict, OrderedDict)}
FACTORIES = {kind.__name__: kind for kind in (dict, list, int, float)}
MUTABLE = (Tensor, numpy.ndarray, list, dict, deque)


@dataclass(slots=True)
class Baseline:
    """The values in a parameter group that are options rather than state.

    Attributes:
        index: The group's position in its optimizer.
        constructed: The group as the constructor left it.
        scheduled: Options that were set since then.
    """

    index: int
    constructed: dict[str, Any]
    scheduled: dict[str, Any] = field(default_factory=dict)


def record_baseline(optimizer: optim.Optimizer) -> None:
    """Mark a newly constructed optimizer as custom, and remember its options."""
    for index, group in enumerate(optimizer.param_groups):
        group[BASELINE] = Baseline(
            index, {key: value for key, value in group.items() if key not in ("params", BASELINE)}
        )


def has_baseline(optimizer: optim.Optimizer) -> bool:
    return any(BASELINE in group for group in optimizer.param_groups)


def export_state_dicts(members: list[optim.Optimizer], parameters: Mapping[int, nn.Parameter]) -> dict[str, Tensor]:
    """Return the state of optimizers over disjoint parameters. Tensors are not copied.

    Raises:
        OptimizerInvalid: The state contains a value that cannot be stored.
    """
    encoder = _Encoder(members, parameters)
    structure = {
        "of": _describe(members, parameters),
        "members": [encoder.encode(member.state_dict(), member) for member in members],
    }
    data = bytearray(json.dumps(structure, separators=(",", ":")).encode())
    return {**encoder.tensors, STRUCTURE: torch.frombuffer(data, dtype=torch.uint8)}


def load_state_dicts(members: list[optim.Optimizer], parameters: Mapping[int, nn.Parameter], state: Tensors) -> None:
    """Copy the result of `export_state_dicts` into optimizers of the same classes. Raises WeightsMismatch."""
    structure = json.loads(state[STRUCTURE].cpu().numpy().tobytes())
    if structure["of"] != (expected := _describe(members, parameters)):
        raise WeightsMismatch("the optimizer's state", expected, structure["of"])
    decoder = _Decoder(parameters, state)
    for member, node in zip(members, structure["members"], strict=True):
        state_dict = decoder.decode(node, member)
        if type(member).load_state_dict is optim.Optimizer.load_state_dict:
            _load_without_casts(member, state_dict)
        else:
            member.load_state_dict(state_dict)


def _describe(members: list[optim.Optimizer], parameters: Mapping[int, nn.Parameter]) -> str:
    return f"{' and '.join(type(member).__name__ for member in members)} for {len(parameters)} parameters"


def _load_without_casts(optimizer: optim.Optimizer, state_dict: Mapping[str, Any]) -> None:
    """Load like torch's `load_state_dict`, which would also round every tensor to its parameter's dtype."""
    by_id: dict[int, Tensor] = {}
    for group, saved in zip(optimizer.param_groups, state_dict["param_groups"], strict=True):
        by_id.update(zip(saved["params"], group["params"], strict=True))
        values = {**saved, "params": group["params"]}
        group.clear()
        group.update(values)
    optimizer.state.clear()
    optimizer.state.update({by_id.get(key, key): value for key, value in state_dict["state"].items()})


def _is_own_class(kind: type, optimizer: optim.Optimizer) -> bool:
    """Return whether a class comes from the optimizer's package. No other class is ever instantiated from state."""
    packages = {base.__module__.partition(".")[0] for base in type(optimizer).__mro__} - {"builtins", "abc", "torch"}
    return kind.__module__.partition(".")[0] in packages and not issubclass(kind, optim.Optimizer)


class _Encoder:
    """Converts values to JSON scalars and [tag, …] lists, and collects their tensors."""

    def __init__(self, members: list[optim.Optimizer], parameters: Mapping[int, nn.Parameter]) -> None:
        self.tensors: dict[str, Tensor] = {}
        self._nodes: dict[int, Any] = {id(parameter): ["parameter", number] for number, parameter in parameters.items()}
        self._seen: list[Tensor] = []  # keeps the ids in _nodes unique
        self._on_cpu = all(parameter.is_cpu for parameter in parameters.values())
        self._names = {
            id(value): f"{STATE}{number}.{key}"
            for member in members
            for number, parameter in parameters.items()
            if isinstance(own := member.state.get(parameter), dict)
            for key, value in own.items()
            if isinstance(key, str)
        }

    def encode(self, value: Any, optimizer: optim.Optimizer) -> Any:
        kind: Any = type(value)
        if value is None or kind in (bool, int, float, str):
            return value
        if isinstance(value, Tensor) and value.layout is torch.strided:
            if id(value) not in self._nodes:
                self._seen.append(value)
                self._nodes[id(value)] = self._add_tensor(value.detach(), self._names.get(id(value)))
            return self._nodes[id(value)]
        if isinstance(value, numpy.ndarray | numpy.generic) and value.dtype.kind in "bif":
            return ["numpy", self._add_tensor(torch.tensor(value), None), isinstance(value, numpy.generic)]
        if kind in (torch.dtype, torch.device):
            return [kind.__name__, str(value).removeprefix("torch.")]
        if kind in SEQUENCES.values() or kind is deque:
            items = [self.encode(item, optimizer) for item in value]
            return ["deque", items, value.maxlen] if kind is deque else [kind.__name__, items]
        if kind is dict and BASELINE in value:
            baseline = value[BASELINE]
            options = {**baseline.constructed, **baseline.scheduled, BASELINE: baseline}
            changed = {
                key: item
                for key, item in value.items()
                if key not in options or item is not options[key] or (isinstance(item, MUTABLE) and key != OWN)
            }
            return ["group", self._encode_items(changed, optimizer), baseline.index]
        if kind in MAPPINGS.values():
            return [kind.__name__, self._encode_items(value, optimizer)]
        if kind is defaultdict and value.default_factory in FACTORIES.values():
            return ["defaultdict", self._encode_items(value, optimizer), value.default_factory.__name__]
        if _is_own_class(kind, optimizer) and "<" not in kind.__qualname__:
            if isinstance(value, Enum):
                return ["enum", value.name, kind.__module__, kind.__qualname__]
            if kind.__new__ is object.__new__ and hasattr(value, "__dict__"):
                return ["object", self._encode_items(vars(value), optimizer), kind.__module__, kind.__qualname__]
        description = "sparse tensor" if isinstance(value, Tensor) else f"{kind.__module__}.{kind.__qualname__}"
        raise OptimizerInvalid(
            type(optimizer).__name__,
            f"state_dict() contains a {description}, which cannot be stored. "
            "Use tensors, numbers, strings and containers",
        )

    def _encode_items(self, items: Mapping[Any, Any], optimizer: optim.Optimizer) -> list[Any]:
        return [[self.encode(key, optimizer), self.encode(value, optimizer)] for key, value in items.items()]

    def _add_tensor(self, tensor: Tensor, name: str | None) -> list[Any]:
        """Store a tensor in memory order, since a matrix product's rounding depends on its strides."""
        name = name or f"{STRUCTURE}.{len(self.tensors)}"
        strides = tensor.stride()
        order = [] if tensor.is_contiguous() else sorted(range(tensor.dim()), key=lambda dim: -strides[dim])
        stored = tensor.permute(order) if order else tensor
        self.tensors[name] = torch.view_as_real(stored) if tensor.is_complex() else stored
        return ["tensor", name, order, tensor.is_complex(), tensor.is_cpu and not self._on_cpu]


class _Decoder:
    """The inverse of `_Encoder`. Tensors are copied to the parameters' device, unless they were kept apart from it."""

    def __init__(self, parameters: Mapping[int, nn.Parameter], state: Tensors) -> None:
        self._parameters, self._state = parameters, state
        self._device = next(iter(parameters.values())).device
        self._tensors: dict[str, Tensor] = {}

    def decode(self, node: Any, optimizer: optim.Optimizer) -> Any:
        if not isinstance(node, list):
            return node
        tag, body, *rest = node
        if tag == "tensor":
            return self._get_tensor(body, *rest)
        if tag == "parameter":
            return self._parameters[body]
        if tag == "numpy":
            array = self._get_tensor(*body[1:]).cpu().numpy()
            return array[()] if rest[0] else array
        if tag in ("dtype", "device"):
            return torch.device(body) if tag == "device" else getattr(torch, body)
        if tag == "enum":
            return self._find_class(optimizer, *rest)[body]
        if tag in SEQUENCES or tag == "deque":
            values = [self.decode(item, optimizer) for item in body]
            return deque(values, rest[0]) if tag == "deque" else SEQUENCES[tag](values)
        items = {self.decode(key, optimizer): self.decode(value, optimizer) for key, value in body}
        if tag == "group":
            constructed = optimizer.param_groups[rest[0]][BASELINE].constructed
            return {**constructed, **items, BASELINE: Baseline(rest[0], constructed)}
        if tag == "object":
            instance: Any = object.__new__(self._find_class(optimizer, *rest))
            vars(instance).update(items)
            return instance
        return defaultdict(FACTORIES[rest[0]], items) if tag == "defaultdict" else MAPPINGS[tag](items)

    def _get_tensor(self, name: str, order: list[int], is_complex: bool, on_cpu: bool) -> Tensor:
        if name not in self._tensors:
            device = "cpu" if on_cpu else self._device
            tensor = self._state[name].to(device, copy=True, memory_format=torch.contiguous_format)
            tensor = torch.view_as_complex(tensor) if is_complex else tensor
            self._tensors[name] = tensor.permute([order.index(dim) for dim in range(len(order))]) if order else tensor
        return self._tensors[name]

    def _find_class(self, optimizer: optim.Optimizer, module: str, name: str) -> Any:
        found: Any = sys.modules.get(module)
        for part in name.split("."):
            found = getattr(found, part, None)
        if not (isinstance(found, type) and _is_own_class(found, optimizer)):
            raise WeightsMismatch("the optimizer's state", "classes of the optimizer's package", f"{module}.{name}")
        return found
