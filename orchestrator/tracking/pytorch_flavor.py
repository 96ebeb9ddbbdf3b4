"""Export of a model to MLflow's PyTorch flavor, traced with the task's example inputs. Writer process only."""

from __future__ import annotations

import inspect
import json
import platform
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import wraps
from importlib.metadata import version
from pathlib import Path
from typing import Any

import mlflow.pyfunc
import numpy
import torch
from mlflow.entities import LoggedModel
from mlflow.models import Model, ModelSignature
from mlflow.types import Schema, TensorSpec
from torch import Tensor, nn
from torch.export import Dim, ShapesCollection
from torch.utils._pytree import tree_leaves, tree_map_only

from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.example_model_inputs import Call

FLAVOR, DATA, GRAPH = "pytorch", "data", "model.pt2"
REQUIREMENTS, VIRTUALENV, CONDA = "requirements.txt", "python_env.yaml", "conda.yaml"
EXAMPLE, SERVED = "input_example.json", "serving_input_example.json"


def export_traced(model: nn.Module, calls: Sequence[Call], folder: Path, logged: LoggedModel) -> None:
    """Write the model in MLflow's layout, load it again, and check it on all `calls` and on a single sample.

    The result contains no pickle and loads without the user's code. The batch dimension is dynamic, as are the length
    of token ids and every dimension in which the calls differ. A model with a single tensor input and output also gets
    the `mlflow.pyfunc` flavor.

    `mlflow.pytorch.save_model` writes the same files, but takes several seconds longer: it imports Lightning and scans
    all installed packages.
    """
    # Use the largest example, because the export treats a dimension of size 1 as static.
    call = max(calls, key=lambda example: sum(tensor.numel() for _, tensor in example.tensors()))
    dynamic = _find_dynamic([dict(example.tensors()) for example in calls], tokens=True)
    (folder / DATA).mkdir(parents=True)
    torch.export.save(_trace(model, call, dynamic), folder / DATA / GRAPH)
    loaded = torch.export.load(folder / DATA / GRAPH).module()
    results = [_run(model, example) for example in calls]
    checks = list(zip(calls, results, strict=True))
    with suppress(Exception):  # the first dimension need not be the batch
        single = Call(*tree_map_only(Tensor, lambda x: x[:1] if x.dim() else x, (call.args, dict(call.kwargs))))
        checks.append((single, _run(model, single)))
    for example, expected in checks:
        actual = _run(loaded, example)
        torch.testing.assert_close(tree_leaves(actual), tree_leaves(expected), rtol=1e-3, atol=1e-4, equal_nan=True)
    inputs, outputs = Schema(list(_make_specs(dict(call.tensors()), dynamic))), results[0]
    mlmodel = describe_model(logged, ModelSignature(inputs, _make_output_schema(results)))
    mlmodel.model_size_bytes = (folder / DATA / GRAPH).stat().st_size
    mlmodel.add_flavor(FLAVOR, model_data=DATA, pytorch_version=str(torch.__version__), code=None)
    write_environment(folder)
    argument = call.args[0] if len(call.args) == 1 and not call.kwargs else None
    if isinstance(argument, Tensor) and isinstance(outputs, Tensor):
        (folder / EXAMPLE).write_text(json.dumps(argument.tolist()))
        (folder / SERVED).write_text(json.dumps({"inputs": argument.tolist()}))
        mlmodel.saved_input_example_info = {"artifact_path": EXAMPLE, "serving_input_path": SERVED, "type": "ndarray"}
        mlflow.pyfunc.add_to_model(
            mlmodel,
            loader_module="mlflow.pytorch",
            data=DATA,
            conda_env=CONDA,
            python_env=VIRTUALENV,
            model_config={"device": None},
        )
    mlmodel.save(str(folder / "MLmodel"))


def describe_model(logged: LoggedModel, signature: ModelSignature) -> Model:
    """Return the content of an MLmodel file, without flavors."""
    return Model(
        artifact_path=logged.artifact_location,
        model_uuid=logged.model_id,
        run_id=logged.source_run_id,
        model_id=logged.model_id,
        signature=signature,
    )


def pin_requirements(*extra: str) -> list[str]:
    """Return the installed versions as requirements, without local versions (`+cpu`), which not every index has."""
    return [f"{name}=={version(name).partition('+')[0]}" for name in ("mlflow", "torch", "numpy", *extra)]


def write_environment(folder: Path, *extra: str) -> None:
    """Write the three environment files for `mlflow models serve`. The YAML ones are written as JSON."""
    python = platform.python_version()
    pinned = pin_requirements(*extra)
    conda = {"channels": ["conda-forge"], "dependencies": [f"python={python}", "pip", {"pip": pinned}]}
    (folder / REQUIREMENTS).write_text("\n".join(pinned))
    (folder / VIRTUALENV).write_text(json.dumps({"python": python, "dependencies": [f"-r {REQUIREMENTS}"]}))
    (folder / CONDA).write_text(json.dumps({"name": "mlflow-env", **conda}))


def _run(model: nn.Module, call: Call) -> Any:
    with torch.no_grad(), seed_rngs(0, torch.device("cpu")):
        return model(*call.args, **call.kwargs)


def _find_dynamic(examples: Sequence[Mapping[str, Tensor]], *, tokens: bool = False) -> dict[str, set[int]]:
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


def _make_output_schema(results: Sequence[Any]) -> Schema | None:
    """Return the output schema, or None unless the outputs are a tensor or a dict of tensors."""
    named = [{"x0": outputs} if isinstance(outputs, Tensor) else outputs for outputs in results]
    if isinstance(named[0], dict) and named[0] and all(isinstance(value, Tensor) for value in named[0].values()):
        return Schema(list(_make_specs(named[0], _find_dynamic(named))))
    return None


def _make_specs(tensors: Mapping[str, Tensor], dynamic: Mapping[str, set[int]]) -> Iterator[TensorSpec]:
    """Yield a spec for each tensor. A single positional tensor has no name."""
    for name, tensor in tensors.items():
        shape = tuple(-1 if dim in dynamic[name] else size for dim, size in enumerate(tensor.shape))
        dtype = numpy.dtype(str(tensor.dtype).removeprefix("torch."))
        yield TensorSpec(dtype, shape, None if [*tensors] == ["x0"] else name)
