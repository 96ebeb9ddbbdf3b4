"""k-fold cross-validation in searches of a task, against plain PyTorch."""

import pyarrow as pa
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.operations.search.cross_validation import make_fold
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


INPUTS = torch.randn(50, 4, generator=torch.Generator().manual_seed(0))
LABELS = (INPUTS.sum(1) > 1).long()


class TrainOnly(Task):
    def model(self):
        model = nn.Linear(4, 2)
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        return model

    def data(self, split):
        count = 50 if split is Split.TRAIN else 0
        return TensorDataset(INPUTS[:count], LABELS[:count])


def train_plainly(samples, lr, epochs):
    """Full-batch steps, so that the order of the samples does not matter."""
    model = TrainOnly().model()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    for _ in range(epochs):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(INPUTS[samples]), LABELS[samples]).backward()
        optimizer.step()
    return model


def list_folds():
    return [make_fold(Context(TrainOnly(), 0), fold, 3) for fold in range(3)]


def cross_validate(lr, epochs):
    scored = ((train_plainly(fold.trained, lr, epochs), fold.held_out) for fold in list_folds())
    return sum(nn.functional.cross_entropy(model(INPUTS[held]), LABELS[held]).item() for model, held in scored) / 3


def test_folds_are_a_stratified_partition():
    folds = list_folds()
    assert sorted(torch.cat([fold.held_out for fold in folds]).tolist()) == list(range(50))
    for fold in folds:
        assert sorted([*fold.order(0).tolist(), *fold.held_out.tolist()]) == list(range(50))
    counts = torch.stack([LABELS[fold.held_out].bincount() for fold in folds])
    assert (counts.max(0).values - counts.min(0).values).max() <= 1


def test_segments_continue_every_fold_exactly():
    def train(inputs, start, end):
        params = {"number": 0, "start": start, "end": end, "batch_size": 7, "validation": 0, "model": {}, "folds": 3}
        return run_kind("trial", inputs, {**params, "optimizer": {"name": "adam", "lr": 0.1}}, Context(TrainOnly(), 0))

    (whole, metrics), (resumed, resumed_metrics) = train({}, 0, 2), train(train({}, 0, 0.5)[0], 0.5, 2)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    assert resumed_metrics["validation_loss"] == metrics["validation_loss"]


def describe(state, **search):
    section = {"workers": 2, "trials": 6, "epochs": 9, "batch_size": 50, "metric": "loss", "folds": 3, **search}
    section["space"] = {"optimizer.lr": {"log": [0.001, 0.1]}}
    task = "tests.search.test_cross_validation:TrainOnly"
    return {"task": task, "search": section, "state": str(state), "tracking": {"enabled": False}}


@pytest.mark.slow
def test_a_search_scores_the_mean_and_delivers_a_model_of_all_samples(tmp_path):
    outcome = start(check(describe(tmp_path)), open_pool=open_inline_pool)
    rows = pa.ipc.open_file(outcome.folder / "results" / "trials.arrow").read_all().to_pylist()
    assert {row["status"] for row in rows} == {"done", "stopped"}
    for row in rows:
        expected = [cross_validate(row["config.optimizer.lr"], int(point["epochs"])) for point in row["points"]]
        assert [point["value"] for point in row["points"]] == pytest.approx(expected, rel=1e-4)
    best = train_plainly(torch.arange(50), min(rows, key=lambda row: row["value"])["config.optimizer.lr"], 9)
    torch.testing.assert_close(ripieno.load(outcome.run, state=tmp_path).state_dict(), best.state_dict())
    assert ripieno.replay(outcome.run, state=tmp_path).same


@pytest.mark.slow
@pytest.mark.parametrize(
    ("search", "key"),
    [({"method": "autohas"}, "folds"), ({"confirm": {"top": 2}}, "confirm"), ({"metric": "acc"}, "metric")],
)
def test_conflicts_are_rejected(search, key, tmp_path):
    with pytest.raises(SpecInvalid) as invalid:
        check(describe(tmp_path, **search))
    assert [problem.keys for problem in invalid.value.problems] == [("search", key)]
