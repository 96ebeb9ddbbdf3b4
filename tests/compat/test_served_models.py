"""A table model in MLflow answers the requests of clients that were written for 5b17cb43.

That release logged such a model with MLflow's own PyTorch loader: it took an array, and answered with the module's
output. An array now holds raw values, as named columns do.
"""

from contextlib import chdir
from pathlib import Path

import mlflow.pyfunc
import mlflow.pytorch
import numpy as np
import pandas as pd
import pytest
import torch
from mlflow import MlflowException
from mlflow.models import Model
from mlflow.types import TensorSpec
from torch import nn

import ripieno
from ripieno.data import ArrowData
from ripieno.orchestrator.tracking.model_registration import _complete_signature
from tests.support.model_routes import STILL, invoke, load_logged, run

pytestmark = pytest.mark.slow

ROWS = pd.DataFrame({"width": [1.5, 3.5, 2.5, 6.5], "height": [2.5, 1.5, 5.5, 2.5], "depth": [0.5, 4.5, 1.5, 2.5]})
ARRAY = np.array([[0.1, 0.2, 0.3], [1, 2, 3]], np.float32)
PREPARED = torch.from_numpy(ARRAY).log() - 1


class Boxes(ripieno.Task):
    def model(self):
        return nn.Linear(3, 2)

    def data(self, split):
        return ArrowData("boxes.csv", (list(ROWS), "kind"), lambda x, y: (x.log() - 1, y), cache="cache")


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """The trained module, the model in MLflow, and the folder of the latter."""
    with chdir(tmp_path_factory.mktemp("boxes")):
        ROWS.assign(kind=[0, 1, 0, 1]).to_csv("boxes.csv", index=False)
        trained = run(f"{__name__}:Boxes", train=STILL | {"batch_size": 2})
        served = load_logged(trained)
        return ripieno.load(trained.run).requires_grad_(False), served, next(Path.cwd().glob("logged-*"))


@pytest.mark.parametrize(
    "given",
    [ARRAY, pd.DataFrame(ARRAY), pd.DataFrame({"x": list(ARRAY)}), {"prepared": PREPARED.numpy()}],
    ids=["array", "frame", "column of arrays", "prepared"],
)
def test_an_array_gives_the_modules_output(models, given):
    module, served, _ = models
    answer = served.predict(given)
    assert (type(answer), answer.dtype) == (np.ndarray, np.float32)
    np.testing.assert_allclose(answer, module(PREPARED), atol=1e-6)


@pytest.mark.parametrize(
    ("body", "content_type"),
    [
        ({"inputs": ARRAY.tolist()}, "application/json"),
        ({"instances": ARRAY.tolist()}, "application/json"),
        ({"dataframe_split": {"data": ARRAY.tolist()}}, "application/json"),
        ({"inputs": {"prepared": PREPARED.tolist()}}, "application/json"),
        ({"dataframe_records": [{"prepared": row} for row in PREPARED.tolist()]}, "application/json"),
        ({"dataframe_records": ARRAY.tolist()}, "application/json"),
        (pd.DataFrame(ARRAY).to_csv(index=False), "text/csv"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_the_server_takes_an_array_in_every_request_format(models, body, content_type):
    module, served, _ = models
    answer = invoke(served, body, content_type)["predictions"]
    np.testing.assert_allclose(answer, module(PREPARED), atol=1e-6)


def test_the_example_the_device_and_the_raw_model_can_be_used(models):
    module, served, folder = models
    example = (folder / "serving_input_example.json").read_text()
    assert np.shape(invoke(served, example)["predictions"])[1] == 2
    assert served.predict(served.input_example).shape[1] == 2
    configured = mlflow.pyfunc.load_model(str(folder), model_config={"device": "cpu"})
    assert configured.model_config == {"device": "cpu"}
    raw = configured.get_raw_model()
    torch.testing.assert_close(raw(torch.from_numpy(ARRAY)), module(torch.from_numpy(ARRAY)))
    assert raw.state_dict().keys() == module.state_dict().keys()


def test_named_columns_are_raw_values(models):
    module, served, _ = models
    expected = module(torch.tensor(ROWS.to_numpy("float32")).log() - 1).softmax(1)
    shuffled = ROWS.iloc[:, ::-1]
    for body in (
        {"inputs": shuffled.to_dict("list")},
        {"instances": shuffled.to_dict("records")},
        {"dataframe_split": shuffled.to_dict("split")},
    ):
        found = [row["probabilities"] for row in invoke(served, body)["predictions"]]
        np.testing.assert_allclose(found, expected, atol=1e-6)


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        (ARRAY[:, :2], r"shape \[2, 2\].*width.*\[-1, 3\]"),
        (np.array([["a", "b", "c"]]), "float32"),
        (ROWS.rename(columns=str.title), "'width' is missing"),
        (pd.DataFrame(ARRAY, columns=["f0", "f1", "f2"]), "'width' is missing"),
    ],
)
def test_an_input_of_neither_form_is_refused_with_its_cause(models, given, cause):
    with pytest.raises(MlflowException, match=cause):
        models[1].predict(given)


class Images(ripieno.Task):
    def model(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(6, 2))

    def data(self, split):
        return torch.utils.data.TensorDataset(torch.arange(24.0).view(4, 2, 3), torch.tensor([0, 1, 0, 1]))


def test_a_plain_tasks_model_answers_as_before_and_takes_other_numbers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    trained = run(f"{__name__}:Images", train=STILL | {"batch_size": 2})
    served, module = load_logged(trained), ripieno.load(trained.run).requires_grad_(False)
    folder, images = next(tmp_path.glob("logged-*")), np.arange(12, dtype=np.float32).reshape(2, 2, 3)
    expected = module(torch.from_numpy(images))
    for bare in (served.get_raw_model(), mlflow.pytorch.load_model(str(folder))):
        assert isinstance(bare, nn.Module)
        torch.testing.assert_close(bare(torch.from_numpy(images)), expected)
    inputs = [images, pd.DataFrame({"x": list(images.reshape(2, 6))})]
    requests = [({key: images.tolist()}, "application/json") for key in ("inputs", "instances")]
    table = pd.DataFrame(images.reshape(2, 6).astype(float), columns=[*"abcdef"])
    inputs += [images.astype(float), images.astype(int), table, table.convert_dtypes()]
    requests += [(table.to_csv(index=False), "text/csv"), ({"dataframe_split": table.to_dict("split")},)]
    for given in inputs:
        answer = served.predict(given)
        assert (type(answer), answer.dtype) == (np.ndarray, np.float32)
        np.testing.assert_allclose(answer, expected, atol=1e-5)
    for request in requests:
        np.testing.assert_allclose(invoke(served, *request)["predictions"], expected, atol=1e-5)
    for wrong in (images[:, :1], images.astype(str), {"x": images}):
        with pytest.raises(MlflowException):
            served.predict(wrong)

    for_catalog = Model.load(str(folder))
    _complete_signature(for_catalog)
    assert for_catalog.signature.inputs.inputs == [TensorSpec(np.dtype("float32"), (-1, 2, 3))]
