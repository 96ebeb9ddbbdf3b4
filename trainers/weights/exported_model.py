"""Files that run a model without its task: a traced module, its interface and the code that reads raw inputs."""

from __future__ import annotations

import inspect
import json
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.export import Dim, ShapesCollection
from torch.utils._pytree import tree_leaves, tree_map_only

from ripieno.trainers import standalone_predictor
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.example_model_inputs import Call

PREDICTOR = "ripieno_predictor"
"""The module name of the copy of `standalone_predictor`."""

type Traced = tuple[torch.export.ExportedProgram, nn.Module]
"""A program, and its module, which shares its weights."""


def save_interface(
    interface: ModelInterface, folder: Path, array_dtype: str = "", array_shape: Sequence[int] = ()
) -> None:
    """Write the interface into a model's folder.

    With `array_dtype`, its predictor also takes the module's tensor, whose `array_shape` has -1 for any size.
    """
    fields = {
        "columns": [],
        **json.loads(interface.to_json() or "{}"),
        "warning": interface.input_warning,
        "array_dtype": array_dtype,
        "array_shape": list(array_shape),
    }
    (folder / standalone_predictor.INTERFACE_FILE).write_text(json.dumps(fields))


def copy_predictor(folder: Path) -> None:
    """Copy `standalone_predictor` into a folder."""
    folder.mkdir(exist_ok=True)
    shutil.copyfile(standalone_predictor.__file__, folder / f"{PREDICTOR}.py")


def save_traced(
    model: nn.Module, calls: Sequence[Call], file: Path, traced: list[Traced] | None = None
) -> tuple[Call, dict[str, set[int]], list[Any]]:
    """Save the model with `torch.export`, load it again, and check it on all `calls` and on a single sample.

    Args:
        traced: Shared by models that differ only in their weights. It keeps the first one's program. The others copy
            their weights into that, and are traced only if it then gives other outputs than they do.
    Returns:
        The traced call, the dynamic dimensions of its tensors, and the outputs of all calls.
    """
    # Use the largest example, because the export treats a dimension of size 1 as static.
    call = max(calls, key=lambda example: sum(tensor.numel() for _, tensor in example.tensors()))
    dynamic = find_dynamic([dict(example.tensors()) for example in calls], tokens=True)
    if traced:
        with suppress(AssertionError, KeyError, RuntimeError):
            program, module = traced.pop()
            state = model.state_dict()
            for name, tensor in program.state_dict.items():
                tensor.detach().copy_(state[name])
            results = _require_same_outputs(module, model, calls, call)
            torch.export.save(program, file)
            traced.append((program, module))
            return call, dynamic, results
    torch.export.save(_trace(model, call, dynamic), file)
    program = torch.export.load(file)
    results = _require_same_outputs(module := program.module(), model, calls, call)
    if traced is not None:
        traced.append((program, module))
    return call, dynamic, results


def _require_same_outputs(exported: nn.Module, model: nn.Module, calls: Sequence[Call], largest: Call) -> list[Any]:
    """Return the model's outputs for the calls. Raises AssertionError."""
    results = [_run(model, example) for example in calls]
    checks = list(zip(calls, results, strict=True))
    with suppress(Exception):  # the first dimension need not be the batch
        single = Call(*tree_map_only(Tensor, lambda x: x[:1] if x.dim() else x, (largest.args, dict(largest.kwargs))))
        checks.append((single, _run(model, single)))
    for example, expected in checks:
        actual = _run(exported, example)
        torch.testing.assert_close(tree_leaves(actual), tree_leaves(expected), rtol=1e-3, atol=1e-4, equal_nan=True)
    return results


def _run(model: nn.Module, call: Call) -> Any:
    with torch.no_grad(), seed_rngs(0, torch.device("cpu")):
        return model(*call.args, **call.kwargs)


def find_dynamic(examples: Sequence[Mapping[str, Tensor]], *, tokens: bool = False) -> dict[str, set[int]]:
    """Return each tensor's first dimension and those that differ between examples; with `tokens`, also the length."""
    dynamic = {}
    for name, tensor in examples[0].items():
        sizes = zip(*(example[name].shape for example in examples), strict=True)
        length = 1 if tokens and tensor.dim() == 2 and not tensor.is_floating_point() else 0
        dynamic[name] = {dim for dim, observed in enumerate(sizes) if dim <= length or len(set(observed)) > 1}
    return dynamic


def _trace(model: nn.Module, call: Call, dynamic: Mapping[str, set[int]]) -> torch.export.ExportedProgram:
    shapes: Any = ShapesCollection()
    for name, tensor in call.tensors():
        if dynamic[name]:
            shapes[tensor] = dict.fromkeys(dynamic[name], Dim.AUTO)
    kwargs = dict(call.kwargs)
    with _name_keyword_arguments(model, kwargs):
        free = shapes.dynamic_shapes(model, call.args, kwargs)
        return torch.export.export(model, call.args, kwargs, dynamic_shapes=free)


@contextmanager
def _name_keyword_arguments(model: nn.Module, passed: Iterable[str]) -> Iterator[None]:
    """Temporarily declare the `**kwargs` of `forward`, such as token_type_ids, as named parameters.

    torch.export (2.13) cannot give unnamed inputs dynamic dimensions.
    """
    forward = model.forward
    signature = inspect.signature(forward)
    named = [parameter for parameter in signature.parameters.values() if parameter.kind is not parameter.VAR_KEYWORD]
    extra = [name for name in passed if name not in signature.parameters]
    if not extra:
        yield
        return

    @wraps(forward)
    def explicit(*args: Any, **kwargs: Any) -> Any:
        return forward(*args, **kwargs)

    added = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in extra]
    explicit.__signature__ = signature.replace(parameters=[*named, *added])  # type: ignore[attr-defined]
    model.forward = explicit
    try:
        yield
    finally:
        model.forward = forward
