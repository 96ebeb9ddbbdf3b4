"""A model logged to MLflow accepts the same inputs that its task passes to it."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import mlflow.pyfunc
import mlflow.pytorch
import numpy
import pytest
import torch
from mlflow.entities import LoggedModel, LoggedModelStatus
from mlflow.models import Model, predict
from torch import Tensor, nn

from ripieno.orchestrator.tracking.pytorch_flavor import export_traced
from ripieno.trainers.tasks.example_model_inputs import Call

pytestmark = pytest.mark.integration


class Tokens(nn.Module):
    """Integers in, one tensor out."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(11, 4), nn.Linear(4, 3)

    def forward(self, ids: Tensor, mask: Tensor | None = None, scale: float = 1.0) -> Tensor:
        states = self.embedding(ids)
        if mask is not None:
            states = states * mask.unsqueeze(-1)
        out: Tensor = self.head(states.mean(1)) * scale
        return out


class Several(Tokens):
    """Named tensors out."""

    def forward(self, image: Tensor, inputs: Mapping[str, Tensor]) -> dict[str, Tensor]:  # type: ignore[override]
        logits = super().forward(inputs["ids"], inputs["mask"])
        return {"logits": logits, "mean": image.flatten(1).mean(1)}


class Lenient(Tokens):
    """Takes more than it names, as transformers' models do."""

    def forward(self, ids: Tensor, **others: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(ids, others["mask"])


def ids(rows: int) -> Tensor:
    return torch.randint(11, (rows, 5), generator=torch.Generator().manual_seed(rows))


def mask(rows: int) -> Tensor:
    return ids(rows) > 3


class Case(NamedTuple):
    model: nn.Module
    args: Any
    kwargs: Any
    inputs: list[tuple[str | None, str]]

    def call(self, rows: int) -> Call:
        return Call(self.args(rows), self.kwargs(rows))


CASES = {
    "integers": Case(Tokens(), lambda n: (ids(n),), lambda n: {}, [(None, "int64")]),
    "several": Case(Tokens(), lambda n: (ids(n), mask(n)), lambda n: {}, [("x0", "int64"), ("x1", "bool")]),
    "keywords": Case(
        Tokens(),
        lambda n: (),
        lambda n: {"ids": ids(n), "mask": mask(n), "scale": 2.0},
        [("ids", "int64"), ("mask", "bool")],
    ),
    "keywords that it does not name": Case(
        Lenient(),
        lambda n: (),
        lambda n: {"mask": mask(n), "ids": ids(n)},
        [("mask", "bool"), ("ids", "int64")],
    ),
    "a dict": Case(
        Several(),
        lambda n: (ids(n).float(), {"ids": ids(n), "mask": mask(n)}),
        lambda n: {},
        [("x0", "float32"), ("x1.ids", "int64"), ("x1.mask", "bool")],
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_logged_model_accepts_the_inputs_that_the_task_passes(name: str, tmp_path: Path) -> None:
    case = CASES[name]
    case.model.eval()
    logged = LoggedModel("0", "m-1", "model", tmp_path.as_uri(), 0, 0, status=LoggedModelStatus.PENDING)
    export_traced(case.model, [case.call(2)], tmp_path / "model", logged)
    opened = mlflow.pytorch.load_model(str(tmp_path / "model"))
    for rows in (1, 2, 7):
        call = case.call(rows)
        torch.testing.assert_close(opened(*call.args, **call.kwargs), case.model(*call.args, **call.kwargs))
    signature = Model.load(str(tmp_path / "model")).signature
    assert signature is not None
    assert [
        (spec.get("name"), spec["tensor-spec"]["dtype"]) for spec in json.loads(signature.inputs.to_json())
    ] == case.inputs
    assert signature.outputs is not None


def test_a_model_with_integer_inputs_loads_as_a_pyfunc(tmp_path: Path) -> None:
    case = CASES["integers"]
    logged = LoggedModel("0", "m-1", "model", tmp_path.as_uri(), 0, 0, status=LoggedModelStatus.PENDING)
    export_traced(case.model.eval(), [case.call(2)], tmp_path / "model", logged)
    given = ids(3).numpy()
    predicted = mlflow.pyfunc.load_model(str(tmp_path / "model")).predict(given)
    numpy.testing.assert_allclose(predicted, case.model(ids(3)).detach().numpy(), rtol=1e-5)
    metadata = Model.load(str(tmp_path / "model"))
    assert numpy.array_equal(metadata.load_input_example(str(tmp_path / "model")), ids(2).numpy())
    assert metadata.saved_input_example_info is not None
    served, answer = tmp_path / "model" / metadata.saved_input_example_info["serving_input_path"], tmp_path / "answer"
    predict(str(tmp_path / "model"), input_path=str(served), output_path=str(answer), env_manager="local")
    answered = json.loads(answer.read_text())["predictions"]
    numpy.testing.assert_allclose(answered, case.model(ids(2)).detach().numpy(), rtol=1e-5)
    for kind in ("pip", "conda"):
        assert "torch==" in Path(mlflow.pyfunc.get_model_dependencies(str(tmp_path / "model"), kind)).read_text()


def test_exporting_imports_no_library_that_the_model_does_not_need() -> None:
    """`mlflow.pytorch` imports Lightning, which takes seconds, where it is installed."""
    program = (
        "import sys, ripieno.orchestrator.tracking.mlflow_logged_model; print(sorted({'mlflow.pytorch', "
        "'lightning'} & {*sys.modules}))"
    )
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"[]\n"


@pytest.mark.parametrize("embedded", [False, True])
def test_sequences_of_any_length_are_accepted(tmp_path: Path, embedded: bool) -> None:
    """Token ids need no second example, but other inputs are dynamic only where the examples differ."""
    model = nn.Linear(4, 3) if embedded else Tokens()

    def make_input(length: int) -> Tensor:
        return torch.rand(2, length, 4) if embedded else torch.ones(2, length, dtype=torch.int64)

    calls = [Call((make_input(length),), {}) for length in ((1, 4) if embedded else (4,))]
    logged = LoggedModel("0", "m-1", "model", tmp_path.as_uri(), 0, 0, status=LoggedModelStatus.PENDING)
    export_traced(model.eval(), calls, tmp_path / "model", logged)
    served = mlflow.pyfunc.load_model(str(tmp_path / "model"))
    for given in map(make_input, (1, 3, 11)):
        numpy.testing.assert_allclose(served.predict(given.numpy()), model(given).detach().numpy(), atol=1e-6)
