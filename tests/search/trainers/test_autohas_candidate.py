"""A candidate runs on a copy of the shared weights, and candidates of one update differ only in their settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from examples.fashion_mnist.task import FashionMnist
from ripieno.testing.example_tasks import ADAMW, SGD, Digits
from ripieno.trainers import Context, Split, Tensors, decode, encode, fingerprint, run_kind
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.training.batch_sequence import BatchSequence
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.search.trainers.test_supernet import EVERY, LARGEST, SHARE, Searched, by_name

CANDIDATE: dict[str, Any] = {
    "draw": 4,
    "epoch": 2,
    "block": 0,
    "batch_size": 64,
    "steps": 20,
    "start": 0,
    "count": 200,
    "optimizer": {"name": "sgd", "lr": 0.1},
    "clip_norm": None,
    "model": {},
}


def candidate(context: Context, shared: Tensors | None = None, **params: Any) -> Mapping[str, float]:
    inputs = {} if shared is None else {"shared": shared}
    outputs, metrics = run_kind("candidate", inputs, {**CANDIDATE, **params}, context)
    assert not outputs
    return metrics


@pytest.fixture(scope="module")
def shared() -> Tensors:
    outputs, _ = run_kind("share", {}, {**SHARE, "models": [LARGEST], "steps": 10}, Context(Searched(), seed=3))
    return decode(b"".join(encode(outputs["shared"])))  # writing to it would end the process


def test_a_candidate_equals_a_plain_training_loop_and_an_evaluation() -> None:
    context = Context(Digits(), seed=3)
    metrics = candidate(context, model={"architecture": "mlp"}, optimizer=SGD, clip_norm=1.0, block=15)
    torch.manual_seed(derive_seed(3, "candidate", 4))
    model = context.task.model(architecture="mlp")
    optimizer = torch.optim.SGD(model.parameters(), lr=SGD["lr"], momentum=SGD["momentum"])
    for number in range(15, 35):  # 1,300 samples are 21 blocks
        indices = get_block(context.order(2 + number // 21), number % 21, 64)
        optimizer.zero_grad()
        context.task.loss(model, context.batch(Split.TRAIN, indices)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    model.eval()
    with torch.no_grad():
        expected = context.task.metrics(model, context.batch(Split.VALIDATION, torch.arange(200)))
    assert metrics == {
        "steps": 20,
        "diverged": 0,
        **{f"validation_{name}": value for name, value in expected.items()},
    }


@pytest.mark.parametrize("architecture", ["mlp", "cnn", "batch norm", "dropout"])
def test_results_do_not_depend_on_the_work_id(architecture: str) -> None:
    context = Context(Digits(), seed=3)
    model = {"architecture": architecture}
    first = candidate(context.for_work(5), model=model)
    candidate(context.for_work(6), model={"architecture": "cnn"}, optimizer=ADAMW)
    assert candidate(context.for_work(7), model=model) == first
    assert candidate(Context(Digits(), seed=3), model=model) == first
    assert candidate(context, model=model, draw=5) != first
    assert candidate(context, model=model, epoch=9) != first


def test_shared_weights_are_unchanged(shared: Tensors) -> None:
    context = Context(Searched(), seed=3)
    before = fingerprint(shared)
    for optimizer in (SGD, ADAMW, {"name": "sgd", "lr": 1e30}):
        for arguments in EVERY[::5]:
            candidate(context, shared, model=arguments, optimizer=optimizer, steps=2)
    assert fingerprint(shared) == before


def test_a_candidate_starts_from_the_shared_weights(shared: Tensors) -> None:
    context = Context(Searched(), seed=3)
    still = {"name": "sgd", "lr": 0.0}
    warm = candidate(context, shared, model=LARGEST, optimizer=still)
    fresh = candidate(context, model=LARGEST, optimizer=still)
    assert warm["validation_loss"] < fresh["validation_loss"]
    module = context.task.model(**LARGEST)
    module.load_state_dict(by_name(shared))
    with torch.no_grad():
        expected = context.task.metrics(module.eval(), context.batch(Split.VALIDATION, torch.arange(200)))
    assert warm["validation_loss"] == pytest.approx(expected["loss"], abs=1e-6)


def test_a_diverged_candidate_is_flagged_and_has_no_metrics() -> None:
    metrics = candidate(Context(Digits(), seed=3), optimizer={"name": "sgd", "lr": 1e30})
    assert metrics["diverged"] == 1
    assert metrics["steps"] < 20
    assert metrics.keys() == {"steps", "diverged"}


class UndefinedMetric(Digits):
    """Its metric is 0/0."""

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"ratio": float("nan")}


def test_a_non_finite_selection_metric_counts_as_divergence() -> None:
    context = Context(UndefinedMetric(), seed=3)
    assert candidate(context, steps=1, metric="ratio") == {"steps": 1, "diverged": 1}
    assert candidate(context, steps=1, metric="accuracy")["diverged"] == 0


def test_validation_uses_the_requested_samples() -> None:
    context = Context(Digits(), seed=3)
    parts = [candidate(context, start=start, count=50)["validation_accuracy"] for start in (0, 50, 100, 150)]
    assert candidate(context)["validation_accuracy"] == pytest.approx(sum(parts) / 4)
    assert len(set(parts)) > 1


class Dies(Digits):
    """Its loss is NaN from the third batch on."""

    batches = 0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.batches += 1
        return super().loss(model, batch) * (float("nan") if self.batches > 2 else 1.0)


def test_training_stops_at_a_non_finite_loss() -> None:
    context = Context(Dies(), seed=3)
    model = context.new_model({})
    losses = BatchSequence(0, 0, 64, 10).train(TrainingStep(model, TrainOptions(), context, model.optimizer(SGD)))
    assert torch.tensor(losses).isfinite().tolist() == [True, True, False]
    assert model.weights()[PARAMETERS].isfinite().all()


@pytest.mark.slow
def test_weight_sharing_works_with_the_unmodified_example_task() -> None:
    context = Context(FashionMnist(), seed=0)
    models = [{"width": width, "activation": act} for width in (16, 32, 64) for act in ("relu", "tanh")]
    outputs, metrics = run_kind("share", {}, {**SHARE, "models": models, "first_models": models}, context)
    assert metrics["used"] == 6
    for model in models:
        tried = candidate(context, outputs["shared"], model=model, steps=2)
        assert tried["diverged"] == 0
        assert 0 <= tried["validation_accuracy"] <= 1


def test_requested_costs_are_reported_without_changing_training() -> None:
    context = Context(Digits(), seed=3)
    costs = ("parameters", "flops", "latency_s")
    metrics = dict(candidate(context, model={"architecture": "mlp"}, costs=costs))
    assert metrics.pop("parameters") == 64 * 31 + 31 + 31 * 10 + 10
    assert metrics.pop("flops") == 2 * (64 * 31 + 31 * 10)
    assert metrics.pop("latency_s") > 0
    assert metrics == candidate(context, model={"architecture": "mlp"})


def test_a_groups_weights_are_independent_of_other_groups(shared: Tensors) -> None:
    context = Context(Searched(), seed=3)

    def trained_twice(models: list[Any], **more: Any) -> Tensors:
        value = shared
        for _ in range(2):
            value = run_kind("share", {"shared": value}, {**SHARE, "models": models, **more}, context)[0]["shared"]
        return value

    grouped = trained_twice([EVERY[0], EVERY[1], LARGEST], groups=["a", "b|c", "a"])
    alone = {"a": trained_twice([EVERY[0], LARGEST]), "b|c": trained_twice([EVERY[1]]), "never drawn": shared}
    found = [candidate(context, grouped, model=LARGEST, steps=1, group=group) for group in alone]
    assert found == [candidate(context, own, model=LARGEST, steps=1) for own in alone.values()]
    assert len({metrics["validation_loss"] for metrics in found}) == len(alone)
