"""Export of a model to MLflow's PyTorch flavor, traced with the task's example inputs. Writer process only."""

from __future__ import annotations

import json
import platform
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

import mlflow.pyfunc
import numpy
import torch
from mlflow.entities import LoggedModel
from mlflow.models import Model, ModelSignature
from mlflow.types import ColSpec, Schema, TensorSpec
from mlflow.types.schema import AnyType
from torch import Tensor, nn

from ripieno.orchestrator.tracking.unity_catalog_rules import ARRAY_SCHEMA
from ripieno.trainers.model_interface import ModelInterface, flatten_names
from ripieno.trainers.standalone_predictor import GRAPH_FILE, PREPARED, describe_raw_array
from ripieno.trainers.tasks.example_model_inputs import Call
from ripieno.trainers.weights.exported_model import (
    PREDICTOR,
    Traced,
    copy_predictor,
    find_dynamic,
    save_interface,
    save_traced,
)

FLAVOR, DATA = "pytorch", "data"
REQUIREMENTS, VIRTUALENV, CONDA = "requirements.txt", "python_env.yaml", "conda.yaml"
EXAMPLE, SERVED = "input_example.json", "serving_input_example.json"


def export_traced(
    model: nn.Module,
    calls: Sequence[Call],
    folder: Path,
    logged: LoggedModel,
    interface: ModelInterface | None = None,
    traced: list[Traced] | None = None,
) -> None:
    """Write the model in MLflow's layout, load it again, and check it on all `calls` and on a single sample.

    The result contains no pickle and loads without the user's code. The batch dimension is dynamic, as are the length
    of token ids and every dimension in which the calls differ. A model with a single tensor input and output also gets
    the `mlflow.pyfunc` flavor. For a table's `interface`, that flavor also takes the raw columns. Otherwise
    it takes any numbers for an input of floats. MLflow would refuse those that differ from the
    signature's type, so the signature then has no inputs.

    `mlflow.pytorch.save_model` writes the same files, but takes several seconds longer: it imports Lightning and scans
    all installed packages.
    """
    (folder / DATA).mkdir(parents=True)
    call, dynamic, results = save_traced(model, calls, folder / DATA / GRAPH_FILE, traced)
    inputs, outputs = Schema(list(_make_specs(dict(call.tensors()), dynamic))), results[0]
    mlmodel = describe_model(logged, ModelSignature(inputs, _make_output_schema(results)))
    mlmodel.model_size_bytes = (folder / DATA / GRAPH_FILE).stat().st_size
    mlmodel.add_flavor(FLAVOR, model_data=DATA, pytorch_version=str(torch.__version__), code=None)
    write_environment(
        folder, *["pillow"] * any(dtype == "image" for dtype, _ in (interface.forms if interface else ()))
    )
    argument = call.args[0] if len(call.args) == 1 and not call.kwargs else None
    takes_array = isinstance(argument, Tensor) and isinstance(outputs, Tensor)
    if (
        interface
        and interface.kind == "table"
        and isinstance(outputs, Tensor)
        and (takes_array or not interface.prepared_by)
    ):
        if takes_array:
            save_interface(interface, folder / DATA, _name_dtype(argument), inputs.inputs[0].shape)
        else:
            save_interface(interface, folder / DATA)
        mlmodel.signature = make_column_signature(interface, named=not takes_array)
        add_predictor(mlmodel, folder, DATA, {"device": None})
    elif takes_array:
        spec = inputs.inputs[0]
        save_interface(ModelInterface(kind="table"), folder / DATA, _name_dtype(argument), spec.shape)
        if spec.type.kind == "f":
            mlmodel.signature = ModelSignature(None, mlmodel.signature.outputs)
            mlmodel.flavors[FLAVOR][ARRAY_SCHEMA] = inputs.to_json()
        add_predictor(mlmodel, folder, DATA, {"device": None})
    if takes_array and argument is not None:
        request = _make_request(argument, interface)
        (folder / EXAMPLE).write_text(json.dumps(request))
        (folder / SERVED).write_text(json.dumps({"inputs": request}))
        mlmodel.saved_input_example_info = {"artifact_path": EXAMPLE, "serving_input_path": SERVED, "type": "ndarray"}
    mlmodel.save(str(folder / "MLmodel"))


def _make_request(argument: Tensor, interface: ModelInterface | None) -> Any:
    """Return an example of a request. A table's is made up, because the recorded argument is already transformed."""
    if interface is None or interface.kind != "table":
        return argument.tolist()
    if interface.prepared_by:
        return {PREPARED: argument.tolist()}
    dtype, shape = describe_raw_array(interface.forms)
    return numpy.ones([len(argument), *shape[1:]], dtype).tolist()


def add_predictor(mlmodel: Model, folder: Path, data: str, model_config: dict[str, Any] | None = None) -> None:
    """Add the `mlflow.pyfunc` flavor that runs `standalone_predictor` on the subfolder `data`."""
    copy_predictor(folder / "code")
    mlflow.pyfunc.add_to_model(
        mlmodel, PREDICTOR, data=data, code="code", conda_env=CONDA, python_env=VIRTUALENV, model_config=model_config
    )


def make_column_signature(interface: ModelInterface, *, named: bool) -> ModelSignature:
    """Return the signature of `Predictor`, which checks its inputs itself.

    MLflow enforces one form of input, and truncates a float in a column of integers. The inputs are therefore declared
    only if they are `named` columns of floats.
    """
    inputs = [ColSpec("double", name) for name in dict.fromkeys(flatten_names(interface.columns))]
    are_names = interface.classifies and interface.classes and isinstance(interface.classes[0], str)
    outputs = Schema([ColSpec("string" if are_names else AnyType(), "prediction")])
    return ModelSignature(Schema([*inputs]) if named and interface.all_floats else None, outputs)


def describe_model(logged: LoggedModel, signature: ModelSignature | None) -> Model:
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


def _make_output_schema(results: Sequence[Any]) -> Schema | None:
    """Return the output schema, or None unless the outputs are a tensor or a dict of tensors."""
    named = [{"x0": outputs} if isinstance(outputs, Tensor) else outputs for outputs in results]
    if isinstance(named[0], dict) and named[0] and all(isinstance(value, Tensor) for value in named[0].values()):
        return Schema(list(_make_specs(named[0], find_dynamic(named))))
    return None


def _name_dtype(tensor: Any) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _make_specs(tensors: Mapping[str, Tensor], dynamic: Mapping[str, set[int]]) -> Iterator[TensorSpec]:
    """Yield a spec for each tensor. A single positional tensor has no name."""
    for name, tensor in tensors.items():
        shape = tuple(-1 if dim in dynamic[name] else size for dim, size in enumerate(tensor.shape))
        dtype = numpy.dtype("float32" if tensor.dtype is torch.bfloat16 else _name_dtype(tensor))  # numpy lacks it
        yield TensorSpec(dtype, shape, None if [*tensors] == ["x0"] else name)
