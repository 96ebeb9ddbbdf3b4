"""Clients trained in one vectorized pass match clients trained separately."""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Context, Split, Task, Tensors, run_kind
from ripieno.trainers.data import digits
from ripieno.trainers.data.client_partition import Partition
from ripieno.trainers.errors import NotVectorizable
from ripieno.trainers.tasks.metrics import IGNORE_INDEX, Weighted
from ripieno.trainers.tensors.deterministic_sums import add_to, weighted_sum
from ripieno.trainers.training.vmap_forward_backward import check_vmap
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.slow

CLIENTS, FIRST_ID = [4, 0, 3, 1], 20
DIRICHLET = {"kind": "dirichlet", "clients": 6, "seed": 1, "alpha": 0.3, "minimum": 10}
SGD, ADAM = {"name": "sgd", "lr": 0.1, "momentum": 0.9}, {"name": "adamw", "lr": 0.01, "weight_decay": 0.1}


class Centered(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs - inputs.mean(0)


class Counting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("passes", torch.zeros(()))

    def forward(self, inputs: Tensor) -> Tensor:
        self.passes += 1
        return inputs


class Viewing(nn.Module):
    def forward(self, inputs: Tensor) -> Tensor:
        return inputs.view(len(inputs), -1)


class Padded(nn.Embedding):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward((inputs > 0).long())


def large_convolutions(flatten: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 64, 3), nn.Tanh(), nn.Conv2d(64, 128, 3), flatten, nn.Linear(2048, 10))


def normalize(*layers: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3, stride=2), *layers, nn.Tanh(), nn.Flatten(), nn.Linear(36, 10))


MODELS: Mapping[str, Any] = {
    "linear": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 10)),
    "mlp": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 10)),
    "convolutions": lambda: nn.Sequential(
        nn.Conv2d(1, 6, 3), nn.GroupNorm(2, 6), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(54, 10)
    ),
    "padded": lambda: nn.Sequential(Padded(2, 1, padding_idx=0), nn.Flatten(), nn.Linear(64, 10)),
    "dropout": lambda: nn.Sequential(nn.Flatten(), nn.Dropout(0.5), nn.Linear(64, 10)),
    "batch norm": lambda: nn.Sequential(nn.Flatten(), nn.BatchNorm1d(64), nn.Linear(64, 10)),
    "batch norm 2d": lambda: normalize(nn.BatchNorm2d(4)),
    "batch norm, cumulative": lambda: normalize(nn.BatchNorm2d(4, momentum=None)),
    "batch norm, untracked": lambda: normalize(nn.BatchNorm2d(4, track_running_stats=False)),
    "batch norm, twice": lambda: normalize(*[nn.BatchNorm2d(4)] * 2),
    "large": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 1000), nn.Dropout(0.5), nn.Linear(1000, 10)),
    "large and counting": lambda: nn.Sequential(nn.Flatten(), Counting(), nn.Linear(64, 1000), nn.Linear(1000, 10)),
    "large convolutions": lambda: large_convolutions(nn.Flatten()),
    "large convolutions, viewed": lambda: large_convolutions(Viewing()),
    "centred": lambda: nn.Sequential(nn.Flatten(), Centered(), nn.Linear(64, 10)),
    "counting": lambda: nn.Sequential(nn.Flatten(), Counting(), nn.Linear(64, 10)),
}


def everything(split: Split) -> tuple[Tensor, Tensor]:
    data = digits(split)
    images, labels = data.batch_of(torch.arange(len(data)))
    return images, labels


class Small(Task):
    """Digits in which, optionally, every third sample has weight 0."""

    ignoring = False

    def model(self, name: str = "mlp") -> nn.Module:
        model: nn.Module = MODELS[name]()
        return model

    def data(self, split: Split) -> Dataset[Any]:
        images, labels = everything(split)
        if self.ignoring:
            labels = torch.where(torch.arange(len(labels)) % 3 > 0, labels, IGNORE_INDEX)
        return TensorDataset(images, labels)


class Ignoring(Small):
    ignoring = True


class OwnLoss(Small):
    """Returns a weighted mean over the samples that count."""

    ignoring = True

    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        images, labels = batch
        counted = labels != IGNORE_INDEX
        total = cross_entropy(model(images), labels, reduction="sum")
        return Weighted(total / counted.sum().clamp(min=1), counted.sum())


class OwnBatches(Small):
    def collate(self, samples: list[Any]) -> Any:
        images, labels = zip(*samples, strict=True)
        return {"images": torch.stack(images), "labels": torch.tensor(labels)}

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return cross_entropy(model(batch["images"]), batch["labels"], label_smoothing=0.1)


def settings(model: str, optimizer: Mapping[str, Any], **more: Any) -> dict[str, Any]:
    return {"model": {"name": model}, "optimizer": optimizer, "epochs": 2, "batch_size": 16, **more}


def first(context: Context, model: str) -> Mapping[str, Tensors]:
    return {"weights": run_kind("init", {}, {"model": {"name": model}}, context)[0]["weights"]}


def together(context: Context, weights: Mapping[str, Tensors], request: Mapping[str, Any], work_id: int = 7) -> Any:
    params = {**request, "clients": CLIENTS, "first_id": FIRST_ID, "partition": DIRICHLET}
    return run_kind("local_updates", weights, params, context.for_work(work_id))


def require_equal(task: Task, model: str, request: Mapping[str, Any]) -> None:
    """One after another is the oracle."""
    context = Context(task, seed=3)
    weights = first(context, model)
    outputs, metrics = together(context, weights, request)
    for row, client in enumerate(CLIENTS):
        params = {**request, "client": str(client), "simulated": {"number": client, "partition": DIRICHLET}}
        alone, values = run_kind("local_update", weights, params, context.for_work(FIRST_ID + row))
        moved = alone["update"][PARAMETERS] - weights["weights"][PARAMETERS]
        torch.testing.assert_close(
            outputs["updates"][PARAMETERS][row],
            alone["update"][PARAMETERS],
            rtol=0,
            atol=1e-4 * float(moved.abs().max()),
        )
        assert {name: metrics[f"{name}.{client}"] for name in values} == pytest.approx(values, rel=1e-4)
        for name in alone["update"].keys() - {PARAMETERS}:
            torch.testing.assert_close(outputs["updates"][name][row], alone["update"][name], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    "model", ["batch norm", *soak_only(*(name for name in MODELS if "batch norm, " in name), "batch norm 2d")]
)
def test_each_client_has_its_own_batch_statistics(model: str) -> None:
    context = Context(Small(), seed=3)
    check_vmap(context, context.model({"name": model}), Split.TRAIN, torch.arange(8))
    require_equal(Small(), model, settings(model, {**SGD, "lr": 0.01}, epochs=1))


class Scarce(Small):
    def data(self, split: Split) -> Dataset[Any]:
        return TensorDataset(*(tensor[:5] for tensor in everything(split)))


@pytest.mark.parametrize(("model", "weights"), [("batch norm", [0, 2, 2]), ("batch norm 2d", [1, 2, 2])])
def test_a_client_too_small_for_batch_norm_leaves_the_others_alone(model: str, weights: list[int]) -> None:
    context, partition = Context(Scarce(), seed=3), {"kind": "iid", "clients": 3, "seed": 0, "minimum": 1}
    params = settings(model, SGD, clients=[0, 1, 2], first_id=0, partition=partition)
    _, metrics = run_kind("local_updates", first(context, model), params, context)
    assert sorted(metrics[f"weight.{client}"] for client in range(3)) == weights


@pytest.mark.parametrize("optimizer", [SGD, ADAM], ids=["sgd", "adamw"])
@pytest.mark.parametrize("model", ["linear", "mlp", "convolutions", "padded"])
def test_vectorized_clients_match_separate_training(model: str, optimizer: Mapping[str, Any]) -> None:
    require_equal(Small(), model, settings(model, optimizer))


@pytest.mark.parametrize("optimizer", [{**SGD, "lr": 0.01}, {**ADAM, "lr": 0.001, "eps": 1e-4}], ids=["sgd", "adamw"])
def test_large_convolutions_match_too(optimizer: Mapping[str, Any]) -> None:
    require_equal(Small(), "large convolutions", settings("large convolutions", optimizer, proximal=0.1))


def test_channels_last_applies_only_during_the_vectorized_update() -> None:
    context, model = Context(Small(), seed=3), "large convolutions"
    weights, request, last = first(context, model), settings(model, {**SGD, "lr": 0.01}, epochs=1), set()
    context.model(request["model"]).module.get_submodule("2").register_forward_hook(
        lambda layer, inputs, output: last.add(output.is_contiguous(memory_format=torch.channels_last))
    )
    together(context, weights, request)
    assert last == {True}
    last.clear()
    params = {**request, "client": "0", "simulated": {"number": 0, "partition": DIRICHLET}}
    run_kind("local_update", weights, params, context)
    assert last == {False}


@pytest.mark.parametrize("model", ["large", "large convolutions, viewed"])
def test_clients_of_a_large_model_match_separate_training_bit_for_bit(model: str) -> None:
    context, request = Context(Small(), seed=3), settings(model, ADAM)
    weights = first(context, model)
    outputs, metrics = together(context, weights, request)
    for row, client in enumerate(CLIENTS):
        params = {**request, "client": str(client), "simulated": {"number": client, "partition": DIRICHLET}}
        alone, values = run_kind("local_update", weights, params, context.for_work(FIRST_ID + row))
        assert torch.equal(outputs["updates"][PARAMETERS][row], alone["update"][PARAMETERS])
        assert {name: metrics[f"{name}.{client}"] for name in values} == values


def test_a_large_model_with_running_statistics_is_still_rejected() -> None:
    context = Context(Small(), seed=3)
    with pytest.raises(NotVectorizable, match=r"buffer 1\.passes"):
        together(context, first(context, "large and counting"), settings("large and counting", SGD))


MORE: Mapping[str, Any] = {
    "held near the first weights": (Small, {"proximal": 0.5}),
    "without the last batch": (Small, {"drop_last": True}),
    "batches of one, some with zero weight": (Ignoring, {"batch_size": 1, "epochs": 1}),
    "a custom weighted loss": (OwnLoss, {"batch_size": 2, "epochs": 1}),
    "batches of their own": (OwnBatches, {}),
}


@pytest.mark.parametrize("case", MORE)
def test_clients_with_other_settings_match_too(case: str) -> None:
    task, more = MORE[case]
    require_equal(task(), "mlp", settings("mlp", ADAM, **more))


def test_dropout_is_seeded_by_the_work_item() -> None:
    context = Context(Small(), seed=3)
    weights, request = first(context, "dropout"), settings("dropout", SGD)
    one, same, other = (together(context, weights, request, work)[0]["updates"][PARAMETERS] for work in (7, 7, 8))
    assert torch.equal(one, same)
    assert not torch.equal(one, other)


@pytest.mark.parametrize("model", ["linear", "large"])
def test_the_summed_updates_give_the_weighted_mean_of_the_countable_clients(model: str) -> None:
    context = Context(Exploding(), seed=3)
    weights, request = first(context, model), settings(model, SGD)
    (separate, metrics), (whole, same) = (
        together(context, weights, {**request, "summed": summed}) for summed in ("", "weighted")
    )
    assert same == pytest.approx(metrics, nan_ok=True)
    counted = [
        {
            "id": FIRST_ID + row,
            "client": str(client),
            "samples": metrics[f"samples.{client}"],
            "weight": metrics[f"weight.{client}"],
            "norm": metrics[f"update_norm.{client}"],
        }
        for row, client in enumerate(CLIENTS)
        if isfinite(metrics[f"update_norm.{client}"])
    ]
    assert len(counted) == len(CLIENTS) - 1
    rule = {"rule": {"name": "fedavg"}, "population": 6, "proxy": {"split": "validation", "samples": 5}}
    params = {**rule, "model": {"name": model}, "updates": counted}
    (one, values), (other, same) = (
        run_kind("combine", {**weights, f"{name}.{FIRST_ID}": value}, params, context.for_work(99))
        for (name, value) in [*separate.items(), *whole.items()]
    )
    torch.testing.assert_close(other["weights"], one["weights"], rtol=2**-23, atol=0)
    compared = ("counted", "samples", "dropped", "update_norm", "sum_norm2")
    assert [same[name] for name in compared] == pytest.approx([values[name] for name in compared], rel=1e-4)
    deltas = separate["updates"][PARAMETERS].double() - weights["weights"][PARAMETERS]
    heavy = torch.stack([deltas[one["id"] - FIRST_ID] * one["weight"] for one in counted])
    lengths, two = heavy.norm(dim=1), ~torch.eye(len(counted), dtype=torch.bool)
    cosine = (heavy @ heavy.T)[two].sum() / torch.outer(lengths, lengths)[two].sum()
    assert same["coherence"] == pytest.approx(float(cosine), rel=1e-3)


def test_the_sum_of_one_client_is_its_weights_bit_for_bit() -> None:
    drawn = torch.randn(1000)
    weights, total = torch.where(drawn > 1, -0.0, drawn), torch.full((1000,), -0.0, dtype=torch.float64)
    add_to(total, weights, 599.37)
    mean = weighted_sum([total], [1 / 599.37], torch.empty(1000))
    assert torch.equal(mean.view(torch.int32), weights.view(torch.int32))


class Exploding(Small):
    """One client's images are far too bright."""

    def data(self, split: Split) -> Dataset[Any]:
        images, labels = everything(split)
        if split is Split.TRAIN:
            images[Context(Small(), seed=3).clients(msgspec.convert(DIRICHLET, Partition))[CLIENTS[1]]] = 1e30
        return TensorDataset(images, labels)


def test_a_client_that_diverges_leaves_the_others_alone() -> None:
    (reference, _), (outputs, metrics) = (
        together(context, first(context, "linear"), settings("linear", SGD))
        for context in (Context(Small(), seed=3), Context(Exploding(), seed=3))
    )
    assert not isfinite(metrics[f"update_norm.{CLIENTS[1]}"])
    others = [0, 2, 3]
    assert torch.equal(outputs["updates"][PARAMETERS][others], reference["updates"][PARAMETERS][others])


@pytest.mark.parametrize(
    ("model", "why"),
    [
        ("centred", "other samples"),
        ("counting", "buffer 1.passes"),
    ],
)
def test_a_model_that_cannot_be_vectorized_is_rejected(model: str, why: str) -> None:
    context = Context(Small(), seed=3)
    with pytest.raises(NotVectorizable, match=why):
        check_vmap(context, context.model({"name": model}), Split.TRAIN, torch.arange(8))
