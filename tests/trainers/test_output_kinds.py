"""Every kind of output with every consumer. The oracle is plain PyTorch on the same weights."""

import math

import pandas
import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import ripieno
from ripieno import Split, Task
from ripieno.trainers.standalone_predictor import Predictor
from ripieno.trainers.tasks.output_kinds import find_output_kind
from ripieno.trainers.weights.model_description import read_description

X = torch.randn(240, 3, generator=torch.Generator().manual_seed(0))
CLASSES = X.argmax(1)
SCALES = (3.0, 6.0)


class Base(Task):
    """A linear model, then `head`. `to_probabilities` is the oracle for what its outputs mean."""

    head = nn.Identity
    targets = CLASSES
    width = 3
    kind = "logits"

    def model(self):
        return nn.Sequential(nn.Linear(3, self.width), self.head())

    def data(self, split):
        return TensorDataset(X, self.targets)

    def loss(self, model, batch):
        return self.compute_loss(model(batch[0]), batch[1])

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch)}

    def to_probabilities(self, outputs):
        return outputs.softmax(1)


class SmoothedLogits(Base):
    def compute_loss(self, outputs, targets):
        return functional.cross_entropy(outputs, targets, label_smoothing=0.1) + 1e-4 * outputs.square().mean()


class SoftTargets(Base):
    targets = (2 * X).softmax(1)

    def compute_loss(self, outputs, targets):
        return functional.cross_entropy(outputs, targets)


class LogProbabilities(Base):
    kind = "log_probabilities"

    def head(self):
        return nn.LogSoftmax(1)

    def compute_loss(self, outputs, targets):
        return functional.nll_loss(outputs, targets)


class Probabilities(Base):
    kind = "probabilities"

    def head(self):
        return nn.Softmax(1)

    def compute_loss(self, outputs, targets):
        return functional.nll_loss(outputs.clamp_min(1e-7).log(), targets)

    def to_probabilities(self, outputs):
        return outputs


class OnlyLooksLikeProbabilities(Probabilities):
    kind = "logits"
    to_probabilities = Base.to_probabilities

    def compute_loss(self, outputs, targets):
        return functional.cross_entropy(outputs, targets)


class ManyLabels(Base):
    kind = "independent_logits"
    targets = (X > 0).float()

    def compute_loss(self, outputs, targets):
        return functional.binary_cross_entropy_with_logits(outputs, targets)

    def to_probabilities(self, outputs):
        return outputs.sigmoid()


class OneLogit(ManyLabels):
    width = 1
    targets = (X[:, :1] > 0).float()


class OneLogitWithIntegers(OneLogit):
    targets = (X[:, 0] > 0).long()

    def compute_loss(self, outputs, targets):
        return super().compute_loss(outputs[:, 0], targets.float())


class Shares(Base):
    """A regression whose targets lie between 0 and 1."""

    kind = "values"
    targets = X.sigmoid()
    to_probabilities = None

    def compute_loss(self, outputs, targets):
        return functional.mse_loss(outputs, targets)


class Unknown(Base):
    kind = "unknown"

    def compute_loss(self, outputs, targets):
        return functional.mse_loss(outputs, functional.one_hot(targets, 3).float())


class Stated(Unknown):
    kind = output_kind = "values"
    to_probabilities = None


class Misstated(SmoothedLogits):
    output_kind = "probabilities"


TASKS = [
    SmoothedLogits, SoftTargets, LogProbabilities, Probabilities, OnlyLooksLikeProbabilities, ManyLabels, OneLogit,
    OneLogitWithIntegers, Shares, Stated,
]  # fmt: skip


def make_model(task, scale):
    model = task().model()
    tilt = 0.3 * torch.eye(3).roll(1 if scale == SCALES[0] else -1, 1)
    model.load_state_dict({"0.weight": scale * (torch.eye(3) + tilt)[: task.width], "0.bias": torch.zeros(task.width)})
    return model.requires_grad_(False)


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(task, **section):
        for scale in SCALES:
            save_file(make_model(task, scale).state_dict(), f"{scale:g}.safetensors")
        return ripieno.run({"task": task, "tracking": {"enabled": False}, **section}, debug=True)

    return run


def merge(run, task, method):
    sources = [f"{scale:g}.safetensors" for scale in SCALES]
    return run(task, merge={"workers": 1, "sources": sources, "method": method, "metric": "loss"})


def read_predictions(outcome):
    return pandas.read_parquet(outcome.folder / "results" / "predictions.parquet")


def to_tensor(column):
    return torch.tensor([value.tolist() if hasattr(value, "tolist") else value for value in column]).reshape(len(X), -1)


@pytest.mark.parametrize("task", [*TASKS, Unknown])
@pytest.mark.parametrize("samples", [1, 8])
def test_the_kind_follows_from_the_loss_and_the_outputs(task, samples):
    model, batch = make_model(task, SCALES[0]), (X[:samples], task.targets[:samples])
    assert find_output_kind(task(), model, batch, model(batch[0])) == task.kind


@pytest.mark.parametrize(("kind", "first"), [("logits", [0.5761, 0.2119, 0.2119]), ("probabilities", [1.0, 0.0, 0.0])])
def test_a_served_model_reads_the_kind_and_gives_a_broken_row_no_class(kind, first):
    predictor = Predictor.__new__(Predictor)
    predictor.interface = {"classes": ["a", "b", "c"], "outputs": kind}
    frame = predictor._name_outputs(torch.tensor([[1.0, 0.0, 0.0], [math.nan, 0.0, 0.0]]), "")
    assert frame.probabilities[0] == pytest.approx(first, abs=1e-4)
    assert frame.prediction[0] == "a"
    assert pandas.isna(frame.prediction[1])


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
def test_predict_writes_the_models_own_probabilities(run, task):
    table = read_predictions(run(task, predict={"workers": 1, "start": "6.safetensors"}))
    if task.to_probabilities is None:
        assert "probabilities" not in table
    else:
        torch.testing.assert_close(to_tensor(table.probabilities), task().to_probabilities(make_model(task, 6.0)(X)))


@pytest.mark.slow
@pytest.mark.parametrize("task", TASKS)
def test_an_ensemble_returns_what_its_members_return(run, task):
    outputs = [make_model(task, scale)(X) for scale in SCALES]
    convert = task().to_probabilities or torch.clone
    mean = sum(map(convert, outputs)) / 2
    restore = {"probabilities": torch.clone, "values": torch.clone, "independent_logits": lambda p: p.logit(1e-7)}
    expected = task().compute_loss(restore.get(task.kind, torch.log)(mean), task.targets)
    outcome = merge(run, task, {"ensemble": {"weights": "equal"}})
    assert outcome.metrics["test_loss"] == pytest.approx(expected.item(), rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("task", [SoftTargets, LogProbabilities, Probabilities, ManyLabels, OneLogit, Shares])
@pytest.mark.parametrize("method", [{"ensemble": {"weights": "stacked"}}, {"distill": {"epochs": 1}}], ids=str)
def test_a_fitted_merge_is_no_worse_than_its_worse_member(run, task, method):
    worse = max(task().compute_loss(make_model(task, scale)(X), task.targets) for scale in SCALES)
    assert merge(run, task, method).metrics["test_loss"] <= worse


@pytest.mark.slow
def test_the_kind_travels_with_the_trained_model(run):
    outcome = run(Probabilities, train={"workers": 1, "epochs": 1})
    assert read_description(outcome.model_file).interface.outputs == "probabilities"


@pytest.mark.slow
def test_unknown_outputs_are_predicted_raw_and_not_combined(run):
    table = read_predictions(run(Unknown, predict={"workers": 1, "start": "6.safetensors"}))
    assert "confidence" not in table
    torch.testing.assert_close(to_tensor(table.outputs), make_model(Unknown, 6.0)(X))
    with pytest.raises(Exception, match=r"Unknown\.output_kind"):
        merge(run, Unknown, {"ensemble": {"weights": "equal"}})


@pytest.mark.slow
def test_a_stated_kind_is_checked_against_the_outputs(run):
    with pytest.raises(Exception, match=r"Misstated\.output_kind is probabilities"):
        run(Misstated, predict={"workers": 1, "start": "6.safetensors"})


class InfiniteRow(Task):
    def model(self):
        return nn.Sequential(nn.Linear(3, 3))

    def data(self, split):
        rows = X[:4].clone()
        rows[2, 0] = math.inf if split is Split.TEST else 0.0
        return TensorDataset(rows, CLASSES[:4])

    width = 3


@pytest.mark.slow
def test_a_row_with_infinity_gets_no_class(run):
    table = read_predictions(run(InfiniteRow, predict={"workers": 1, "start": "6.safetensors"}))
    assert table.prediction.isna().tolist() == [False, False, True, False]
