"""The torch operators that a forward pass calls, with their constants and the tensors that they read.

Equal traces on equal tensors give equal results, whichever model, attribute or global variable led to them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from hashlib import sha256
from types import BuiltinFunctionType, EllipsisType, MethodDescriptorType, NoneType
from typing import Any, NamedTuple
from weakref import ref

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode, resolve_name

CONSTANTS = (
    *(NoneType, EllipsisType, int, float, complex, str, np.generic),
    *(torch.dtype, torch.device, torch.layout, torch.memory_format),
)
_COMMON_CONSTANTS = frozenset((NoneType, bool, int, float, str))
METADATA = frozenset((
    "__get__", "__len__", "__hash__", "size", "dim", "ndimension", "numel", "nelement", "stride", "storage_offset",
    "element_size", "is_contiguous", "is_floating_point", "is_complex", "get_device", "type", "result_type",
))  # fmt: skip
"""The operators that give Python something about a tensor, but none of its values."""

SETTERS = frozenset(("__set__", "requires_grad_"))

MAX_CONSTANT_ELEMENTS = 4
"""An unregistered tensor with more, unlike a scalar or a mean color, may be a table that earlier passes have built."""

PRIVATE_GENERATOR = "the model draws from a generator of its own"


class Unshared(BaseException):
    """The frozen blocks cannot be replaced, for the reason given. A model's `except Exception` does not catch it."""


class Origin(NamedTuple):
    """Where a tensor comes from.

    Attributes:
        step: The operator that made it, or -1.
        has_data: It depends on the samples, and not only on their attention mask.
        has_weights: It depends on a parameter or a buffer.
    """

    name: str
    step: int = -1
    has_data: bool = False
    has_weights: bool = False
    size_bytes: int = 0


_UNREGISTERED = Origin("a tensor")


class Step(NamedTuple):
    """One call of an operator.

    Attributes:
        result: What it returned, with a description in the place of each tensor.
        products: The multiplications by weights, roughly.
        weights: The number of those weights.
        sizes: The elements of each result that depends on the samples.
        obstacle: Why its result must not be reused, or "".
    """

    text: str
    result: Any
    read: Sequence[Origin]
    products: float
    weights: int
    sizes: Sequence[int]
    obstacle: str


class _Made(NamedTuple):
    shape: Sequence[int]
    strides: Sequence[int]
    dtype: torch.dtype
    device: torch.device


class _Passed(NamedTuple):
    position: int  # among the tensors that the operator has read


def hash_tensor(tensor: Tensor) -> bytes:
    """Return a hash of a tensor's dtype, shape and values."""
    flat = tensor.detach().cpu().flatten()
    flat = flat if flat.stride() == (1,) else flat.new_empty(len(flat)).copy_(flat)
    hashed = sha256(f"{tensor.dtype}{tensor.shape}".encode())
    hashed.update(flat.view(torch.uint8).numpy().data)
    return hashed.digest()


class _Watch(TorchFunctionMode):
    """Names the tensors of a pass. `held` has the model's parameters and buffers."""

    def __init__(self, held: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._held = {id(tensor): Origin(name, has_weights=True) for name, tensor in held.items()}
        self._origins: dict[int, tuple[ref[Tensor], Origin]] = {}
        self._count = 0

    def add_input(self, tensor: Tensor, *, is_mask: bool = False) -> None:
        self._add(tensor, -1, has_data=not is_mask)

    def find_origin(self, tensor: Tensor) -> Origin | None:
        known = self._origins.get(id(tensor))
        return known[1] if known and known[0]() is tensor else self._held.get(id(tensor))

    def keeps_results(self) -> bool:
        """Return whether a tensor that an operator made still exists."""
        return any(origin.step >= 0 and alive() is not None for alive, origin in self._origins.values())

    def encode(self, value: Any, read: list[Tensor]) -> str:
        """Return a value as text, and add its tensors to `read`. "?" stands for a value of an unknown type."""
        if (kind := type(value)) in _COMMON_CONSTANTS:
            return repr(value)
        if kind is not tuple and isinstance(value, Tensor):
            read.append(value)
            origin = self.find_origin(value)
            return origin.name if origin else hash_tensor(value).hex()
        if isinstance(value, (tuple, list)):
            return f"{kind.__name__}({','.join([self.encode(item, read) for item in value])})"
        if isinstance(value, dict):
            return ",".join([f"{name!r}={self.encode(item, read)}" for name, item in value.items()]).join("{}")
        if isinstance(value, CONSTANTS):
            return repr(value)
        if isinstance(value, slice):
            return f"slice {self.encode((value.start, value.stop, value.step), read)}"
        if isinstance(value, torch.Generator):  # before the draw, which could not be undone
            raise Unshared(PRIVATE_GENERATOR)
        return hash_tensor(torch.tensor(value)).hex() if isinstance(value, np.ndarray) else "?"

    def _describe(self, func: Callable[..., Any], args: Any, kwargs: Any, read: list[Tensor]) -> str:
        text = f"{_name_operator(func)} {self.encode(args, read)} {self.encode(kwargs, read) if kwargs else ''}"
        for kind in ("cpu", "cuda"):
            if torch.is_autocast_enabled(kind):
                text += f" {kind} {torch.get_autocast_dtype(kind)}"
        return text

    def _add(self, tensor: Tensor, step: int, **traits: Any) -> None:
        self._count += 1
        self._origins[id(tensor)] = ref(tensor), Origin(f"#{self._count}", step, **traits)


class Recorder(_Watch):
    """Runs a pass and records its `steps`.

    Args:
        is_strict: Raise Unshared at the first obstacle.
    Attributes:
        reads_state: Python has read the value of a weight, so the trace may change as the weights do.
        writes_parameters: An operator has changed a parameter's values.
    """

    def __init__(self, held: Mapping[str, Tensor], *, is_strict: bool) -> None:
        super().__init__(held)
        self.steps: list[Step] = []
        self.reads_state = self.writes_parameters = self._is_paused = False
        self._is_strict = is_strict
        self._constant = {_locate(tensor) for tensor in held.values()}
        self._parameters = [tensor for tensor in held.values() if isinstance(tensor, nn.Parameter)]
        self._trained = {id(each) for each in self._parameters if each.requires_grad}  # a pass may switch that off
        self._unregistered: list[ref[Tensor]] = []

    def reads_table(self) -> bool:
        """Return whether the pass has read a tensor that outlives it, other than its inputs and the model's state."""
        return any(
            (tensor := alive()) is not None and tensor.numel() > MAX_CONSTANT_ELEMENTS for alive in self._unregistered
        )

    def add_input(self, tensor: Tensor, *, is_mask: bool = False) -> None:
        super().add_input(tensor, is_mask=is_mask)
        self._constant.add(_locate(tensor))

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Leave the operators of the block unrecorded."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def __torch_function__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        if self._is_paused:
            return func(*args, **(kwargs or {}))
        read: list[Tensor] = []
        text, versions = self._describe(func, args, kwargs or {}, read), [*map(_get_version, read)]
        result = func(*args, **(kwargs or {}))
        origins = [self.find_origin(tensor) or _UNREGISTERED for tensor in read]
        traits = {trait: any(getattr(each, trait) for each in origins) for trait in ("has_data", "has_weights")}
        made: list[Tensor] = []
        described = self._describe_result(result, read, made, traits)
        obstacle, name = "", func.__name__
        for tensor, origin, version in zip(read, origins, versions, strict=True):
            if origin is _UNREGISTERED:
                self._unregistered.append(ref(tensor))
            if name in SETTERS and origin.step < 0:
                obstacle = f"they modify {_name_tensor(origin)}"
                self.writes_parameters |= isinstance(tensor, nn.Parameter) and ".data." in _name_operator(func)
            elif _get_version(tensor) != version:
                if origin.step < 0 or _locate(tensor) in self._constant:
                    obstacle = f"they modify {_name_tensor(origin)}"
                    self.writes_parameters |= _locate(tensor) in map(_locate, self._parameters)
                else:
                    self._origins[id(tensor)] = ref(tensor), origin._replace(**traits)  # type: ignore[arg-type]
            if (tensor.requires_grad or id(tensor) in self._trained) and (name not in METADATA or made):
                obstacle = f"they read {_name_tensor(origin)}, which has a gradient"
        if name not in METADATA and result is not None and not _has_tensor(result) and any(traits.values()):
            self.reads_state |= not traits["has_data"]
            obstacle = f"they read a tensor's values in Python, with {name}()"
        is_known = all(type(tensor) in (Tensor, nn.Parameter) and _locate(tensor) is not None for tensor in read)
        if "?" in text or "empty" in name or not is_known:  # an extension fills an empty tensor unseen
            obstacle = f"they call {name}() in a way that cannot be followed"
        if obstacle and self._is_strict:
            raise Unshared(obstacle)
        weights = [tensor for tensor in read if isinstance(tensor, nn.Parameter) and tensor.dim() > 1]
        weights = weights if made and traits["has_data"] and "embedding" not in name else []
        products = sum(weight.numel() * made[0].numel() / max(len(weight), 1) for weight in weights)
        sizes = [tensor.numel() for tensor in made if traits["has_data"]]
        self.steps.append(Step(text, described, origins, products, sum(map(torch.numel, weights)), sizes, obstacle))
        return result

    def _describe_result(self, value: Any, read: list[Tensor], made: list[Tensor], traits: Mapping[str, bool]) -> Any:
        if isinstance(value, list | tuple):
            return type(value)([self._describe_result(item, read, made, traits) for item in value])
        if not isinstance(value, Tensor):
            return value if isinstance(value, CONSTANTS) else None
        if passed := [position for position, tensor in enumerate(read) if tensor is value]:
            return _Passed(passed[0])
        made.append(value)
        self._add(value, len(self.steps), size_bytes=value.numel() * value.element_size(), **traits)
        return None if _locate(value) is None else _Made(value.shape, value.stride(), value.dtype, value.device)


class ShapeOnlyPass(_Watch):
    """Runs the Python code of a pass without its arithmetic. Raises Unshared where it leaves the recorded steps.

    Args:
        steps: The text and the result of each.

    Cost: About 20 µs for each step.
    """

    def __init__(self, held: Mapping[str, Tensor], steps: Iterable[tuple[str, Any]]) -> None:
        super().__init__(held)
        self.remaining = iter(steps)

    def __torch_function__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        read: list[Tensor] = []
        text = self._describe(func, args, kwargs or {}, read)
        recorded, result = next(self.remaining, ("", None))
        if text != recorded:
            raise Unshared("their operators or constants change from pass to pass")
        if not read and result is None:  # such as the switch of `no_grad`
            return func(*args, **(kwargs or {}))
        return self._imitate(result, read)

    def _imitate(self, described: Any, read: list[Tensor]) -> Any:
        if isinstance(described, _Made):
            tensor = torch.empty_strided(*described[:2], dtype=described.dtype, device=described.device)
            self._add(tensor, 0)
            return tensor
        if isinstance(described, _Passed):
            return read[described.position]
        if isinstance(described, list | tuple):
            return type(described)([self._imitate(item, read) for item in described])
        return described


class OperatorCheck(_Watch):
    """Runs a pass whose constants a `ShapeOnlyPass` has checked. Raises Unshared where it calls another operator."""

    def __init__(self, steps: Iterable[tuple[str, Any]]) -> None:
        super().__init__({})
        self.remaining = iter(steps)

    def __torch_function__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        if not next(self.remaining, ("",))[0].startswith(f"{_name_operator(func)} "):
            raise Unshared("their operators change from sample to sample")
        return func(*args, **(kwargs or {}))


@cache
def _name_operator(func: Callable[..., Any]) -> str:
    """Return the name of one of torch's own operators, or "?"."""
    name = resolve_name(func) or ""
    if name.startswith(("torch.", "aten.")):
        return name
    return func.__qualname__ if isinstance(func, BuiltinFunctionType | MethodDescriptorType) else "?"


def _name_tensor(origin: Origin) -> str:
    return "a tensor" if origin.name.startswith("#") else origin.name


def _has_tensor(value: object) -> bool:
    return any(map(_has_tensor, value)) if isinstance(value, list | tuple) else isinstance(value, Tensor)


def _get_version(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def _locate(tensor: Tensor) -> int | None:
    """Return the address of a dense tensor's storage."""
    is_dense = tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized)
    return tensor.untyped_storage().data_ptr() if is_dense else None
