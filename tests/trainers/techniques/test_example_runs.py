"""Every example task and optimizer passes the dry run and trains in a run of this process."""

import inspect
from importlib import import_module
from math import isfinite
from pathlib import Path

import pytest
import torch

import ripieno
from examples.techniques.layers import correlate_rankings
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


PACKAGE = "examples.techniques"
SPEC = Path(__file__).parents[3] / "examples" / "techniques" / "train.yaml"
MODULES = "adapters analysis initialization layer_updates layers long_tail losses online trained_models"
TASKS = [
    f"{module}:{name}"
    for module in MODULES.split()
    for name, value in vars(import_module(f"{PACKAGE}.{module}")).items()
    if inspect.isclass(value) and issubclass(value, ripieno.Task) and value.__module__ == f"{PACKAGE}.{module}"
]
SGD = "train.optimizer={name: sgd, lr: 0.2}"
ZOO = ("AccuracyFromWeights", "WeightSpaceAugmentation")
SETTINGS = {
    "DynamicalLowRank": [SGD, "train.epochs=2"],
    "ParallelTucker": [SGD, "train.epochs=3"],
    "InverseFreeNaturalGradient": [SGD],
    "DynamicLayerTying": ["train.batch_size=16"],
    "KalmanFilter": ["train.workers=1", "train.epochs=0.8"],
    "OneNet": ["train.workers=1", "train.batch_size=4"],
    "ShiftAttribution": [SGD],
    "ParetoAdaptation": ["train.epochs=2"],
    "Lsuv": ["train.optimizer.lr=0.002", "train.epochs=2"],
    "GroupSharing": ["train.batch_size=32", "train.model.groups=1"],
    **{name: ["train.epochs=8", "train.workers=1"] for name in ZOO},
    **{name: ["train.epochs=3"] for name in ("LongTail", "WeightBalancing", "Ride")},
}
MAX_LOSS = {"OneNet": 0.4, "ShiftAttribution": 1.3, "QuantileAggregation": 0.25}
MAX_LOSS |= dict.fromkeys(ZOO, 0.025)  # predicting the mean gives 0.030


def run(state, task, *settings):
    common = [f"task={PACKAGE}.{task}", f"state={state}", "tracking.enabled=false", "train.optimizer.lr=0.01"]
    outcome = start(
        check(SPEC, [*common, "train.epochs=1", "train.batch_size=64", *settings]), open_pool=open_inline_pool
    )
    assert outcome.outcome == "done", outcome.reason
    assert all(map(isfinite, outcome.metrics.values()))
    return outcome


@pytest.mark.parametrize("task", [task for task in TASKS if "DirectedWeightAdjustment" not in task])
def test_a_task_learns(task, tmp_path):
    name = task.partition(":")[2]
    metrics = run(tmp_path, task, *SETTINGS.get(name, ())).metrics
    if name in MAX_LOSS:
        assert metrics["validation_loss"] < MAX_LOSS[name]
    else:
        assert metrics["validation_accuracy"] > 0.25  # chance is 0.1
    if name == "ShiftAttribution":
        assert metrics["validation_shift_of_targets"] > 5 * abs(metrics["validation_shift_of_inputs"])
    if name == "GroupSharing":
        assert correlate_rankings(metrics, metrics) == pytest.approx(1)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Tvlars", "lr: 50"),
        ("OnlineSubspaceDescent", "lr: 0.02"),
        ("Gravity", "lr: 0.3"),
        ("UnboundedMirrorDescent", "lr: 100, bound: 0.3"),
    ],
)
def test_an_optimizer_learns(name, options, tmp_path):
    optimizer = f"train.optimizer={{name: '{PACKAGE}.optimizers:{name}', {options}}}"
    metrics = run(tmp_path, "digits:Digits", optimizer, "train.epochs=2").metrics
    assert metrics["validation_accuracy"] > 0.3


def test_a_trained_model_starts_a_smaller_one_and_a_monarch_one(tmp_path):
    teacher = f"train.start=run:{run(tmp_path, 'digits:Digits').run}"
    negligible_lr = "train.optimizer.lr=1e-12"
    large = ripieno.load("last", state=tmp_path)
    small = ripieno.load(
        run(tmp_path, "initialization:WeightSelection", teacher, negligible_lr, "train.model.width=22").run,
        state=tmp_path,
    )
    torch.testing.assert_close(small[1].weight, large[1].weight[::3])
    monarch = ripieno.load(run(tmp_path, "layers:Monarch", teacher, negligible_lr).run, state=tmp_path)
    dense = (monarch[1](torch.eye(64)) - monarch[1].bias).T
    assert (dense - large[1].weight).norm() < 0.85 * large[1].weight.norm()


def test_distilled_images_fit_the_teacher_better_than_real_ones(tmp_path):
    task, teacher = "trained_models:DirectedWeightAdjustment", run(tmp_path, "trained_models:Teacher").run
    settings = (f"train.start=run:{teacher}", "train.batch_size=4")
    real = run(tmp_path, task, *settings, "train.optimizer.lr=1e-12")
    assert run(tmp_path, task, *settings).metrics["validation_loss"] < 0.8 * real.metrics["validation_loss"]
    model = ripieno.load(real.run, state=tmp_path)
    assert model.adjustments.norm(dim=1).tolist() == pytest.approx([0.05] * 5, rel=0.05)
    for shard, adjustment in enumerate(model.adjustments):
        losses = [model(shard, other)[0] for other in (0 * adjustment, *model.adjustments)]
        assert torch.stack(losses).argmax() == shard + 1


def test_the_callbacks_log_their_findings(tmp_path):
    callbacks = f"callbacks=['{PACKAGE}.analysis:ChangePoints', '{PACKAGE}.analysis:Rola']"
    outcome = run(tmp_path, "digits:Digits", callbacks, "train.epochs=2", "train.evaluate_every={rounds: 1}")
    (found,) = outcome.folder.rglob("*change_points.txt")
    assert 1 < int(found.read_text().split()[0]) < 12  # the loss falls early
    assert any(b"abnormal_metrics" in file.read_bytes() for file in outcome.folder.rglob("*") if file.is_file())
