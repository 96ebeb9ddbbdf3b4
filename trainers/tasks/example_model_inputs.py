"""Example inputs: the arguments with which a task calls its model, recorded so that the model can be called alone."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy
import torch
from safetensors import safe_open
from safetensors.torch import save, save_file
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tensors.safetensors_encoding import same_bits

Shape: TypeAlias = Any
"""Structure of an argument as JSON: {"tensor": name}, {"value" | "numpy": …} or {"list" | "tuple" | "dict": …}."""

CALL, FAILURE_REASON = "ripieno.call", "ripieno.why_not"
"""Metadata keys of an example file: the structure of the arguments, or the reason why they are unknown."""


class ModelCaller(Protocol):
    """The methods of `Task` that call the model."""

    def loss(self, model: nn.Module, batch: Any) -> object: ...
    def metrics(self, model: nn.Module, batch: Any) -> object: ...
    @property
    def _has_custom_metrics(self) -> bool: ...


class CallUnknown(Exception):
    """The model's input arguments could not be recorded."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class Call(NamedTuple):
    """Arguments of one forward call: CPU tensors, scalars, and lists, tuples and dicts of them."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Yield each tensor with its name: the keyword, or x0, x1, … by position; dotted if nested."""
        for key, value in _iter_arguments(self):
            yield from iter_tensors(key, value)


def record_call(task: ModelCaller, model: nn.Module, batch: Any, *, by_metrics: bool = False) -> Call:
    """Record the model's first call by `Task.loss` or `Task.metrics` on this batch, in eval mode without gradients.

    If the loss calls only submodules, the batch's first tensor is assumed to be the input.

    Raises:
        CallUnknown: The loss does not call the model, and no input can be assumed.
    """
    calls, problem = _record_calls(task.metrics if by_metrics else task.loss, model, batch, first_only=True)
    if calls:
        return calls[0]
    first = batch[0] if isinstance(batch, tuple | list) and batch else batch
    if isinstance(first, Tensor) and not problem:
        return Call((first,), {})
    raise CallUnknown(
        f"Task.loss does not call the model directly{problem}, so the model's inputs are unknown. Call the model in "
        "Task.loss"
    )


def omit_labels(model: nn.Module, call: Call) -> Call:
    """Return the call without the keyword `labels`, which a served model's callers lack, unless the model needs it."""
    if "labels" not in call.kwargs:
        return call
    bare = Call(call.args, {name: value for name, value in call.kwargs.items() if name != "labels"})
    return call if _record_calls(lambda module, _: module(*bare.args, **bare.kwargs), model, None)[1] else bare


def record_prediction_call(task: ModelCaller, model: nn.Module, batch: Sequence[Any]) -> Call:
    """Return the call whose output is evaluated, for a batch of inputs followed by targets.

    For an (inputs, targets) pair this is `model(inputs)`, unless a custom `Task.metrics` transforms the inputs first.

    Raises:
        CallUnknown: See `record_call`.
    """
    if len(batch) != 2:
        return record_call(task, model, batch)
    calls = _record_calls(task.metrics, model, batch)[0] if task._has_custom_metrics else []
    return _select_call(calls, batch[0])


def record_inference_call(task: ModelCaller, model: nn.Module, batch: Any) -> Call:
    """Like `record_prediction_call`, for any batch. Its targets may be None or absent.

    Raises:
        CallUnknown: The task's code fails before it calls the model, so its transform of the inputs is unknown.
    """
    parts = [batch] if isinstance(batch, Tensor) else batch
    if not isinstance(parts, tuple | list) or len(parts) > 2:
        return record_call(task, model, batch)
    if not task._has_custom_metrics:  # the default metrics pass the inputs unchanged, because a loss may augment them
        return Call((parts[0],), {})
    # A lone input may be the task's own format, or a pair without its targets.
    for attempt in [batch] if len(parts) == 2 else [batch, [parts[0], None]]:
        copy = tree_map_only(Tensor, Tensor.clone, attempt)  # the task may transform it in place
        calls, problem = _record_calls(task.metrics, model, copy)
        if not problem:
            break
    if problem and not calls:
        raise CallUnknown(
            "Ripieno finds the model's inputs by running Task.metrics, which fails before it calls the "
            f"model{problem}. If the data has no labels, make Task.metrics call the model before it uses the targets, "
            "or define Task.predict"
        )
    return _select_call(calls, copy if isinstance(copy, Tensor) else copy[0])


def transforms_inputs_in_loss(task: ModelCaller, model: nn.Module, batch: Any) -> bool:
    """Return whether `Task.loss`, in eval mode, calls the model only with other values than the batch's inputs.

    A loss that first draws random numbers augments its inputs instead.
    """
    parts = [batch] if isinstance(batch, Tensor) else batch
    if not isinstance(parts, tuple | list) or not 0 < len(parts) <= 2 or not isinstance(inputs := parts[0], Tensor):
        return False

    def record(*, first_only: bool) -> list[Call]:
        return _record_calls(task.loss, model, tree_map_only(Tensor, Tensor.clone, batch), first_only=first_only)[0]

    def has_inputs(call: Call) -> bool:
        alike = (tensor for _, tensor in call.tensors() if tensor.numel() == inputs.numel())
        return any(torch.allclose(x.flatten().to(inputs), inputs.flatten(), 1e-6, 0, equal_nan=True) for x in alike)

    def draw() -> tuple[float, ...]:
        return (
            random.random(),
            numpy.random.random(),
            float(torch.rand(())),
            float(torch.rand((), device=inputs.device)),
        )

    with seed_rngs(0, inputs.device):
        untouched = draw()
    with seed_rngs(0, inputs.device):
        calls = record(first_only=True)
        if not calls or has_inputs(calls[0]) or draw() != untouched:
            return False
        return not any(map(has_inputs, record(first_only=False)))


def passes_inputs_unchanged(task: ModelCaller, model: nn.Module, batch: Sequence[Any]) -> bool:
    """Return whether evaluation calls the model with exactly the tensors of a batch that precede its targets."""
    evaluate, inputs = task.metrics if task._has_custom_metrics else task.loss, batch[:-1] or batch
    calls = _record_calls(evaluate, model, tree_map_only(Tensor, Tensor.clone, batch), first_only=True)[0]
    if not calls or calls[0].kwargs or len(calls[0].args) != len(inputs):
        return False
    return all(isinstance(a, Tensor) and same_bits(a, b) for a, b in zip(calls[0].args, inputs, strict=True))


def _select_call(calls: Sequence[Call], inputs: Any) -> Call:
    unchanged = [call for call in calls if call.args and call.args[0] is inputs]
    return (unchanged or calls or [Call((inputs,), {})])[0]


class _Recorded(BaseException):
    """Ends a pass whose input is known. A BaseException, so that user code does not catch it."""


def _record_calls(
    by: Callable[[nn.Module, Any], object], model: nn.Module, batch: Any, *, first_only: bool = False
) -> tuple[list[Call], str]:
    """Run `by` in eval mode. Return the model's calls, and any exception as text in parentheses.

    With `first_only`, the model's forward method is not run: it may need a GPU that this process lacks.
    """
    calls: list[Call] = []

    def record(_: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        calls.append(Call(args, kwargs))
        if first_only:
            raise _Recorded

    register = nn.Module.register_forward_pre_hook  # torch.jit modules reject their own method, but accept this one
    hook = register(model, record, with_kwargs=True)
    training, problem = model.training, ""
    try:
        with torch.no_grad(), suppress(_Recorded):
            by(model.eval(), batch)
    except Exception as error:  # the call has been recorded anyway
        problem = f" ({type(error).__name__}: {error})"
    finally:
        hook.remove()
        model.train(training)
    return calls, problem


def save_call(call: Call | CallUnknown, file: Path, other_metadata: Mapping[str, str] = {}) -> None:
    """Save a call as safetensors, with scalars and structure in the metadata; for CallUnknown, save the reason.

    Raises:
        CallUnknown: An argument cannot be serialized.
    """
    if isinstance(call, CallUnknown):
        save_file({}, file, {FAILURE_REASON: call.reason})
        return
    passed = {key: describe_structure(key, value) for key, value in _iter_arguments(call)}
    metadata = json.dumps(
        [[passed[f"x{number}"] for number in range(len(call.args))], {k: passed[k] for k in call.kwargs}]
    )
    tensors = {name: tensor.cpu().contiguous().clone() for name, tensor in call.tensors()}
    file.write_bytes(_sort_header(save(tensors, {**other_metadata, CALL: metadata})))


def _sort_header(data: bytes) -> bytes:
    """Give equal files equal bytes, as a repeated work item must. safetensors writes metadata in a random order."""
    end = 8 + int.from_bytes(data[:8], "little")
    header = json.dumps(json.loads(data[8:end]), sort_keys=True).encode()
    header += b" " * (-len(header) % 8)
    return len(header).to_bytes(8, "little") + header + data[end:]


def load_call(file: Path) -> Call:
    """Load a saved call. Raises CallUnknown if the call was unknown when it was saved."""
    with safe_open(file, "pt") as opened:
        metadata = opened.metadata() or {}
        if CALL not in metadata:
            raise CallUnknown(metadata.get(FAILURE_REASON, "the model's example inputs were not recorded"))
        tensors = {name: opened.get_tensor(name) for name in opened.keys()}  # noqa: SIM118  # not a dict
    args, kwargs = json.loads(metadata[CALL])
    return Call(
        tuple(rebuild_argument(arg, tensors) for arg in args),
        {key: rebuild_argument(arg, tensors) for key, arg in kwargs.items()},
    )


def _iter_arguments(call: Call) -> Iterator[tuple[str, Any]]:
    for number, arg in enumerate(call.args):
        yield f"x{number}", arg
    yield from call.kwargs.items()


def iter_tensors(name: str, value: Any) -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        yield name, value
    for key, inner in _iter_children(value):
        yield from iter_tensors(f"{name}.{key}", inner)


def _iter_children(value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, Mapping):
        yield from ((str(key), inner) for key, inner in value.items())
    elif isinstance(value, list | tuple):
        yield from ((str(number), inner) for number, inner in enumerate(value))


def describe_structure(name: str, value: Any) -> Shape:
    if isinstance(value, Tensor):
        return {"tensor": name}
    if isinstance(value, numpy.ndarray | numpy.generic) and value.dtype.kind in "biuf":
        return {"numpy": [value.tolist(), value.dtype.name]}
    if value is None or isinstance(value, bool | int | float | str):
        return {"value": value}
    inner = {key: describe_structure(f"{name}.{key}", part) for key, part in _iter_children(value)}
    if isinstance(value, Mapping):
        return {"dict": inner}
    if type(value) in (list, tuple):
        return {type(value).__name__: list(inner.values())}
    raise CallUnknown(f"{name} has the type {type(value).__name__}, which safetensors cannot store")


def rebuild_argument(shape: Shape, tensors: Mapping[str, Tensor]) -> Any:
    ((kind, content),) = shape.items()
    match kind:
        case "tensor":
            return tensors[content]
        case "value":
            return content
        case "numpy":
            return numpy.array(*content)[()]
        case "dict":
            return {key: rebuild_argument(part, tensors) for key, part in content.items()}
    parts = [rebuild_argument(part, tensors) for part in content]
    return tuple(parts) if kind == "tuple" else parts
