"""What a task calls its model with: noted while its own code does so, so that the model can be called without it."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from trainers.tasks.task import Task

Shape: TypeAlias = Any
"""JSON: {"tensor": name}, {"value": a scalar or null}, or {"list" | "tuple" | "dict": of these}."""

CALL, WHY_NOT = "ripieno.call", "ripieno.why_not"
"""Metadata of an example's file: the shapes of what is passed, or why nobody knows."""


class CallUnknown(Exception):
    """Nobody knows how to call the model alone. reason: a clause."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class Call(NamedTuple):
    """args, kwargs: tensors on the CPU, scalars, and lists, tuples and dicts of these."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """With their names: a keyword, or x0, x1, … by position; dotted where they lie within."""
        for key, value in _passed(self):
            yield from _tensors(key, value)


def noted_call(task: Task, model: nn.Module, batch: Any) -> Call:
    """The first call of the model by the task's loss for this batch, in eval mode, without gradients.

    Where the loss calls parts of the model only, it is taken to be called with the batch's first tensor.
    Raises:
        CallUnknown
    """
    calls, trouble = _calls(task.loss, model, batch)
    if calls:
        return calls[0]
    first = batch[0] if isinstance(batch, tuple | list) and batch else batch
    if isinstance(first, Tensor) and not trouble:
        return Call((first,), {})
    raise CallUnknown(f"the task's loss does not call the model itself{trouble}")


def judged_call(task: Task, model: nn.Module, batch: Sequence[Any]) -> Call:
    """The call by whose answer the model is judged, for a batch of inputs with targets behind them.

    Of a pair that is with its inputs, unless the task's own metrics make something else of them first.
    Raises:
        CallUnknown
    """
    if len(batch) != 2:
        return noted_call(task, model, batch)
    calls = [] if type(task).metrics is Task.metrics else _calls(task.metrics, model, batch)[0]
    as_they_are = [call for call in calls if call.args and call.args[0] is batch[0]]
    return (as_they_are or calls or [Call((batch[0],), {})])[0]


def _calls(by: Callable[[nn.Module, Any], object], model: nn.Module, batch: Any) -> tuple[list[Call], str]:
    """Of the model in eval mode; and what was raised, in brackets, or ""."""
    calls: list[Call] = []
    register = nn.Module.register_forward_pre_hook  # a module of torch.jit refuses its own, and obeys this one
    hook = register(model, lambda _, args, kwargs: calls.append(Call(args, kwargs)), with_kwargs=True)
    training, trouble = model.training, ""
    try:
        with torch.no_grad():
            by(model.eval(), batch)
    except Exception as error:  # what it was called with is noted all the same
        trouble = f" ({type(error).__name__}: {error})"
    finally:
        hook.remove()
        model.train(training)
    return calls, trouble


def save_call(call: Call | CallUnknown, file: Path) -> None:
    """As safetensors, scalars and order in its metadata; of one that is not known, why. Raises CallUnknown."""
    if isinstance(call, CallUnknown):
        save_file({}, file, {WHY_NOT: call.reason})
        return
    passed = {key: _shape(key, value) for key, value in _passed(call)}
    about = json.dumps(
        [[passed[f"x{number}"] for number in range(len(call.args))], {k: passed[k] for k in call.kwargs}]
    )
    save_file({name: tensor.contiguous().clone() for name, tensor in call.tensors()}, file, {CALL: about})


def load_call(file: Path) -> Call:
    """Raises CallUnknown: it was not known when it was saved."""
    with safe_open(file, "pt") as opened:
        about = opened.metadata() or {}
        if CALL not in about:
            raise CallUnknown(about.get(WHY_NOT, "nobody noted what it is called with"))
        tensors = {name: opened.get_tensor(name) for name in opened.keys()}  # noqa: SIM118  # no mapping
    args, kwargs = json.loads(about[CALL])
    return Call(tuple(_built(arg, tensors) for arg in args), {key: _built(arg, tensors) for key, arg in kwargs.items()})


def _passed(call: Call) -> Iterator[tuple[str, Any]]:
    for number, arg in enumerate(call.args):
        yield f"x{number}", arg
    yield from call.kwargs.items()


def _tensors(name: str, value: Any) -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        yield name, value
    for key, inner in _inner(value):
        yield from _tensors(f"{name}.{key}", inner)


def _inner(value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        yield from ((str(key), inner) for key, inner in value.items())
    elif isinstance(value, list | tuple):
        yield from ((str(number), inner) for number, inner in enumerate(value))


def _shape(name: str, value: Any) -> Shape:
    if isinstance(value, Tensor):
        return {"tensor": name}
    if value is None or isinstance(value, bool | int | float | str):
        return {"value": value}
    inner = {key: _shape(f"{name}.{key}", part) for key, part in _inner(value)}
    if isinstance(value, Mapping):
        return {"dict": inner}
    if type(value) in (list, tuple):
        return {type(value).__name__: list(inner.values())}
    raise CallUnknown(f"it is called with a {type(value).__name__}, which no file of tensors can hold")


def _built(shape: Shape, tensors: Mapping[str, Tensor]) -> Any:
    ((kind, what),) = shape.items()
    match kind:
        case "tensor":
            return tensors[what]
        case "value":
            return what
        case "dict":
            return {key: _built(part, tensors) for key, part in what.items()}
    parts = [_built(part, tensors) for part in what]
    return tuple(parts) if kind == "tuple" else parts
