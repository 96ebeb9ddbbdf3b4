"""Outputs of a model that runs only if the script reads their values.

A missed iteration needs no gradient. Its outputs are therefore placeholders with the right shapes, and a tape records
the operations on them. If the script asks for a value, the tape runs the model and those operations on the real batch.
No placeholder's content ever reaches the script.

A tape can also follow real outputs, to find out beforehand how a script uses them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.scripts.script_lines import find_line

METADATA = {
    *("shape", "size", "dim", "ndim", "ndimension", "numel", "nelement", "__len__", "__hash__", "stride", "layout"),
    *("dtype", "element_size", "is_floating_point", "is_complex", "is_contiguous", "is_sparse", "is_nested"),
    *("device", "get_device", "is_cpu", "is_cuda", "is_meta", "requires_grad", "grad_fn", "is_leaf", "_version"),
}
NEEDS_GRAPH = {"grad", "register_hook", "retain_grad"}
NEEDS_VALUES = {"__deepcopy__", "__reduce_ex__", "unique", "unique_consecutive", "_unique_impl"}
ASSIGNMENTS = {"__setitem__", "__set__", "__iadd__", "__isub__", "__imul__", "__idiv__", "__itruediv__", "__ipow__"}

_WithoutSubclasses = get_private(torch, "_C.DisableTorchFunctionSubclass")
_make_wrapper_subclass = get_private(Tensor, "_make_wrapper_subclass")

compiled = {"has_output": False}
"""Set by a compiled function that gets an `Output`, whose operations no tape sees."""


class Observer(Protocol):
    def note_reading(self) -> None:
        """The script has asked for a value."""

    def note_obstacle(self, reason: str) -> None:
        """The script does something for which the model has to run."""

    def begin_backward(self) -> None:
        """A backward pass from a followed tensor begins. This may close its tape."""

    def skip_backward(self) -> None:
        """End the backward pass from a placeholder, as if it had reached the parameters."""


class Output(Tensor):
    """A model's output, or a tensor computed from it, whose operations go through a tape."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling():
            compiled["has_output"] = True
            with _WithoutSubclasses():
                return func(*args, **(kwargs or {}))
        return _dispatch(Call(func, args, kwargs or {}))


class Placeholder(Output):
    """An `Output` without a value or a storage. Its origin has a filler, whose operations tell the results' shapes."""

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Give the value to the few functions that skip `__torch_function__`, such as `torch.as_tensor`."""
        call = Call(func, args, kwargs or {})
        return _find_tapes(call)[0].read(call)


class Call(NamedTuple):
    function: Callable[..., Any]
    args: Any
    kwargs: Any

    @property
    def name(self) -> str:
        """The name of the function, or of the attribute that it gets."""
        name = getattr(self.function, "__name__", "")
        return str(self.function.__self__.__name__) if name == "__get__" else name  # type: ignore[attr-defined]

    @property
    def tensors(self) -> list[Tensor]:
        return list_tensors((self.args, self.kwargs))

    def convert(self, kind: type, convert: Callable[[Any], Any]) -> Call:
        if not any(isinstance(leaf, kind) for leaf in tree_leaves((self.args, self.kwargs))):
            return self  # the model may change the script's own list or dict
        return Call(self.function, *tree_map_only(kind, convert, (self.args, self.kwargs)))

    def run(self) -> Any:
        """Call the function on fillers and plain tensors in place of `Output`s. Other subclasses stay as they are."""
        call = self.convert(Placeholder, _get_filler)
        outputs: list[Tensor] = [tensor for tensor in call.tensors if type(tensor) is Output]
        for tensor in outputs:
            tensor.__class__ = Tensor
        try:
            return call.function(*call.args, **call.kwargs)
        finally:
            for tensor in outputs:
                tensor.__class__ = Output


class _Origin(NamedTuple):
    """The tape of an `Output`, the number of its value, and the filler of a `Placeholder`."""

    tape: Tape
    number: int
    filler: Tensor | None = None


class _Entry(NamedTuple):
    """A recorded call, with numbers for its `Output`s, and the numbers of its results by their position."""

    call: Call
    results: dict[int, int]
    has_grad: bool
    autocast: torch.dtype | None


_origins = WeakIdKeyDictionary()


class Tape:
    """The operations on the outputs of one step. It lives as long as one of its tensors does.

    Attributes:
        is_real: The tensors hold their values, so nothing is recorded.
        is_closed: A later step has begun, which must get values and their real graph.
    """

    def __init__(self, observer: Observer, device: torch.device, *, is_real: bool) -> None:
        self.is_real = is_real
        self.is_closed = False
        self._observer = observer
        self._device_type = device.type
        self._entries: deque[_Entry] = deque()
        self._values: dict[int, Tensor] = {}
        self._count = 0
        self._needs_graph = False

    def add(self, call: Call, result: Any) -> Any:
        """Return `result` with `Output`s. It is what `call` has returned, or has fillers for what it would return."""
        given = {id(_get_filler(tensor)): tensor for tensor in call.tensors}
        numbers = {}
        for position, tensor in enumerate(list_tensors(result)):
            if id(tensor) not in given:
                numbers[position] = self._count
                given[id(tensor)] = self._follow(tensor)
        if self.is_real:
            return result
        has_autocast = torch.amp.is_autocast_available(self._device_type)
        is_cast = has_autocast and torch.is_autocast_enabled(self._device_type)
        autocast = torch.get_autocast_dtype(self._device_type) if is_cast else None
        self._entries.append(_Entry(call.convert(Tensor, _keep), numbers, torch.is_grad_enabled(), autocast))
        return tree_map_only(Tensor, lambda tensor: given[id(tensor)], result)

    def run(self, call: Call) -> Any:
        """Return the result of an operation on this tape's tensors."""
        name = call.name
        if name in METADATA:
            return call.run()
        if name == "backward":
            return self._run_backward(call)
        tapes = set(_find_tapes(call))
        if name in NEEDS_GRAPH:
            self._needs_graph = True
            self._observer.note_obstacle(f"{find_line()} needs the gradient of a tensor besides the parameters")
        elif any(tensor.requires_grad for tensor in call.tensors if not isinstance(tensor, Output)):
            self._observer.note_obstacle(f"{find_line()} combines the model's output with another part of its graph")
        elif len(tapes) > 1:
            self._observer.note_obstacle(f"{find_line()} combines the outputs of several steps")
        if name in NEEDS_GRAPH | NEEDS_VALUES or any(tape.is_closed for tape in tapes) or _has_effects(call):
            return self.read(call)
        try:
            result = call.run()
        except Exception:
            if self.is_real:
                raise
            return self.read(call)  # the function has checked a placeholder's content
        if name == "__setitem__" or is_deferrable(result):
            return self.add(call, result)
        if self.is_real:
            self._observer.note_reading()
            return result
        return self.read(call)

    def get_value(self, tensor: Tensor) -> Tensor:
        """Return the tensor that an `Output` stands for."""
        if self.is_real:
            return tensor
        while self._entries:
            entry = self._entries.popleft()
            with self._restore_modes(entry):
                results = list_tensors(entry.call.convert(_Number, self._values.__getitem__).run())
            self._values |= {number: results[position] for position, number in entry.results.items()}
        return self._values[_origins[tensor].number]

    def read(self, call: Call) -> Any:
        """Return the result of a call on the real values."""
        if not _is_collective(call):  # the steps wait for those anyway
            self._observer.note_reading()
        return call.convert(Output, get_value).run()

    def _follow(self, tensor: Tensor) -> Tensor:
        self._count += 1
        if self.is_real:
            _origins[tensor] = _Origin(self, self._count - 1)
            tensor.__class__ = Output
            return tensor
        placeholder: Tensor = _make_wrapper_subclass(
            Placeholder, tensor.shape, dtype=tensor.dtype, device=tensor.device
        )
        _origins[placeholder] = _Origin(self, self._count - 1, tensor)
        return placeholder

    def _run_backward(self, call: Call) -> Any:
        self._observer.begin_backward()
        if call.kwargs.get("inputs") is not None:
            self._needs_graph = True
            self._observer.note_obstacle(f"{find_line()} passes `inputs` to backward")
        if self.is_real or self.is_closed or self._needs_graph:
            return call.convert(Output, get_value).run()
        return self._observer.skip_backward()

    @contextmanager
    def _restore_modes(self, entry: _Entry) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(torch.inference_mode(False))
            stack.enter_context(torch.set_grad_enabled(entry.has_grad))
            if torch.amp.is_autocast_available(self._device_type):
                is_cast = entry.autocast is not None
                stack.enter_context(torch.autocast(self._device_type, entry.autocast, enabled=is_cast))
            yield


class _Number(int):
    """Stands for an `Output` in a recorded call."""


def list_tensors(value: Any) -> list[Tensor]:
    if isinstance(value, Tensor):
        return [value]
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def is_deferrable(result: Any) -> bool:
    """Return whether a result has nothing but floating-point tensors. Integers could become shapes or decisions."""
    leaves: Sequence[Any] = [leaf for leaf in tree_leaves(result) if leaf is not None]
    with _WithoutSubclasses():
        return bool(leaves) and all(type(leaf) in (Tensor, Output) and leaf.is_floating_point() for leaf in leaves)


def is_deferred(value: object) -> bool:
    return type(value) is Placeholder


def get_value(tensor: Tensor) -> Tensor:
    """Return the real tensor for any tensor. It runs the model if that was deferred."""
    return _origins[tensor].tape.get_value(tensor) if isinstance(tensor, Output) else tensor


def copy_value(tensor: Tensor) -> Tensor:
    """Return a plain copy without a graph. It does not count as the script's reading."""
    copy: Tensor = Call(lambda value: value.detach().clone(), (get_value(tensor),), {}).run()
    return copy


def release_real_outputs() -> None:
    """Turn the tensors of real tapes into plain ones."""
    for tensor, origin in list(_origins.items()):
        if origin.tape.is_real:
            tensor.__class__ = Tensor
            del _origins[tensor]


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _dispatch(call: Call) -> Any:
    if tapes := _find_tapes(call):
        return min(tapes, key=lambda tape: tape.is_closed).run(call)
    compiled["has_output"] = True  # it is in a container that only PyTorch can open
    with _WithoutSubclasses():
        return call.run()


def _find_tapes(call: Call) -> list[Tape]:
    return [_origins[tensor].tape for tensor in call.tensors if isinstance(tensor, Output)]


def _get_filler(tensor: Tensor) -> Tensor:
    return _origins[tensor].filler if type(tensor) is Placeholder else tensor


def _keep(tensor: Tensor) -> Any:
    """Return what a recorded call needs of an argument, which the script may change afterwards."""
    if isinstance(tensor, Output):
        return _Number(_origins[tensor].number)
    return tensor if tensor.requires_grad or isinstance(tensor, nn.Parameter) else tensor.clone()


def _is_collective(call: Call) -> bool:
    return (getattr(call.function, "__module__", "") or "").startswith("torch.distributed.")


def _has_effects(call: Call) -> bool:
    """Return whether a call writes to anything but an `Output`."""
    name = call.name
    is_in_place = name in ASSIGNMENTS or (name.endswith("_") and not name.endswith("__"))
    targets = list_tensors(call.args[:1]) if is_in_place else []
    has_out = call.kwargs.get("out") is not None
    return has_out or _is_collective(call) or any(not isinstance(target, Output) for target in targets)
