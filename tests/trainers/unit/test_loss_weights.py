"""Weighted losses give the gradient of the large batch, however it is divided."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers import Context, Split, Task, Tensors, Weighted, run_kind
from ripieno.trainers.errors import ClientTooSmall, MetricsInvalid
from ripieno.trainers.models.flat_parameters import PARAMETERS
from ripieno.trainers.operations import Outputs

SAMPLES, LENGTH, WORDS = 40, 7, 5
SGD = {"name": "sgd", "lr": 0.1}


class Tagger(Task):
    """Tags the words of sentences padded with -100. Some sentences are all padding."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(WORDS, 6), nn.Linear(6, 3))

    def data(self, split: Split) -> Dataset[Any]:
        rng = torch.Generator().manual_seed(5)
        words = torch.randint(WORDS, (SAMPLES, LENGTH), generator=rng)
        tags = torch.randint(3, (SAMPLES, LENGTH), generator=rng)
        lengths = torch.randint(0, LENGTH + 1, (SAMPLES, 1), generator=rng)
        return TensorDataset(words, tags.masked_fill(torch.arange(LENGTH) >= lengths, -100))

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        words, tags = batch
        loss = cross_entropy(model(words).flatten(0, 1), tags.flatten())
        return Weighted(loss, (tags != -100).sum())


class ByDefault(Tagger):
    """The same by the default loss."""

    loss = Task.loss

    def model(self) -> nn.Module:
        return nn.Sequential(super().model(), Transposed())


class Transposed(nn.Module):
    def forward(self, scores: Tensor) -> Tensor:
        return scores.transpose(1, 2)


TASKS = [Tagger(), ByDefault()]


@lru_cache
def context_of(task: Task) -> Context:
    return Context(task, seed=3)


def run(task: Task, kind: str, inputs: Mapping[str, Tensors], **params: Any) -> Outputs:
    return run_kind(kind, inputs, {"model": {}, **params}, context_of(task).for_work(1))


@lru_cache
def first(task: Task) -> Mapping[str, Tensors]:
    return run(task, "init", {}, optimizer=SGD)[0]


def plain(task: Task, indices: Tensor) -> tuple[Tensor, float, float]:
    """Gradient, loss and tokens of one large batch in plain PyTorch, after the first weights."""
    context = context_of(task)
    model = context.new_model({})
    model.load(first(task)["weights"])
    words, tags = context.batch(Split.TRAIN, indices)
    scores = model.module(words)
    scores = scores if isinstance(task, ByDefault) else scores.transpose(1, 2)
    loss = cross_entropy(scores, tags)
    torch.autograd.backward(loss)
    gradient = torch.cat(
        [parameter.grad.flatten() for parameter in model.module.parameters() if parameter.grad is not None]
    )
    return gradient, loss.item(), float((tags != -100).sum())


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("size", [1, 2, 3, 13, 38, 39])
def test_micro_batches_match_the_large_batch_up_to_rounding(task: Task, size: int) -> None:
    params = {"epoch": 0, "block": 0, "batch_size": SAMPLES, "micro_batch_size": size}
    outputs, metrics = run(task, "gradient", {"weights": first(task)["weights"]}, **params)
    gradient, loss, tokens = plain(task, context_of(task).order(0))
    torch.testing.assert_close(outputs["gradient"][PARAMETERS], gradient, rtol=1e-4, atol=1e-7)
    assert metrics["loss"] == pytest.approx(loss, rel=1e-6)
    assert metrics["weight"] == tokens


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("kind", ["gradient", "local_steps"])
@pytest.mark.parametrize(("size", "scale"), [(1, 1.0), (3, 2.0**8), (13, 1.0), (39, 2.0**8), (40, 1.0)])
def test_workers_gradients_and_single_local_steps_add_up_to_the_large_batch(
    task: Task, kind: str, size: int, scale: float
) -> None:
    blocks = max(1, -(-(SAMPLES - 1) // size)) if size > 1 else SAMPLES
    params: dict[str, Any] = {"epoch": 0, "batch_size": size, "loss_scale": scale}
    more = {"stop_after": 1, "optimizer": {"name": "sgd", "lr": 1.0}} if kind == "local_steps" else {}
    weights = {"weights": first(task)["weights"]}
    answers = [run(task, kind, weights, block=n, blocks=[[0, n, 1]], **params, **more) for n in range(blocks)]
    inputs = {f"gradient.{n}": outputs["gradient"] for n, (outputs, _) in enumerate(answers)}
    mean, _ = run(
        task,
        "aggregate",
        {"weights": first(task)["weights"], "optimizer": first(task)["optimizer"], **inputs},
        gradients=list(range(blocks)),
        samples=[metrics["samples"] for _, metrics in answers],
        weights=[metrics.get("weight", metrics["samples"]) for _, metrics in answers],
        optimizer=SGD,
        clip_norm=None,
        keep_mean=True,
    )
    gradient, _, tokens = plain(task, context_of(task).order(0))
    torch.testing.assert_close(mean["mean"][PARAMETERS], gradient, rtol=1e-3, atol=1e-6)
    assert sum(metrics.get("weight", metrics["samples"]) for _, metrics in answers) == tokens


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("clients", [1, 3, 12])
def test_federated_averaging_of_one_step_each_is_a_step_along_the_large_batch(task: Task, clients: int) -> None:
    partition = {"kind": "iid", "clients": clients, "seed": 1}
    weights, inputs, updates = first(task)["weights"], {}, []
    for number in range(clients):
        try:
            outputs, metrics = run(
                task,
                "local_update",
                {"weights": weights},
                client=str(number),
                simulated={"number": number, "partition": partition},
                epochs=1,
                batch_size=SAMPLES,
                optimizer={"name": "sgd", "lr": 1.0},
            )
        except ClientTooSmall:
            continue
        inputs[f"update.{number}"] = outputs["update"]
        weight = metrics.get("weight", metrics["samples"])
        updates.append({"id": number, "client": str(number), "samples": metrics["samples"], "weight": weight})
    combined, _ = run(
        task,
        "combine",
        {"weights": weights, **inputs},
        updates=updates,
        rule={"name": "fedavg"},
        population=clients,
        proxy={"split": "validation", "samples": 1},
    )
    moved = weights[PARAMETERS] - combined["weights"][PARAMETERS]
    torch.testing.assert_close(moved, plain(task, context_of(task).order(0))[0], rtol=1e-3, atol=1e-6)


@pytest.mark.parametrize("task", TASKS)
def test_zero_weight_batches_change_nothing(task: Task) -> None:
    _, tags = context_of(task).batch(Split.TRAIN, torch.arange(SAMPLES))
    empty = int((tags == -100).all(dim=1).nonzero()[0])
    block = context_of(task).order(0).tolist().index(empty)
    params = {"epoch": 0, "block": block, "batch_size": 1}
    outputs, metrics = run(task, "gradient", {"weights": first(task)["weights"]}, **params)
    assert not outputs["gradient"][PARAMETERS].any()
    assert metrics == {"loss": 0.0, "norm2": 0.0, "samples": 1.0, "weight": 0.0}
    inputs = {**first(task), "gradient.4": outputs["gradient"]}
    new, _ = run(
        task,
        "aggregate",
        inputs,
        gradients=[4],
        samples=[1.0],
        weights=[0.0],
        optimizer=SGD,
        clip_norm=None,
        keep_mean=False,
    )
    assert torch.equal(new["weights"][PARAMETERS], first(task)["weights"][PARAMETERS])


@pytest.mark.parametrize("task", TASKS)
def test_a_trials_loss_and_steps_are_a_plain_loops(task: Task) -> None:
    context = context_of(task)
    params = {"number": 0, "start": 0.0, "end": 1.0, "batch_size": 9, "optimizer": SGD, "clip_norm": None}
    outputs, metrics = run(task, "trial", {"weights": first(task)["weights"]}, **params, validation=None)
    assert metrics["diverged"] == 0
    assert metrics["samples"] == SAMPLES
    tokens = float((context.batch(Split.TRAIN, torch.arange(SAMPLES))[1] != -100).sum())
    before = run(task, "evaluate", {"weights": first(task)["weights"]}, split="train", start=0, count=SAMPLES)[1]
    after = run(task, "evaluate", {"weights": outputs["weights"]}, split="train", start=0, count=SAMPLES)[1]
    assert before["weight.loss"] == tokens
    assert after["loss"] < metrics["train_loss"] < before["loss"]


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize(("batch", "cut"), [(1, 7), (7, 39), (40, 1), (39, 20)])
def test_evaluation_is_a_token_mean_for_any_batching(task: Task, batch: int, cut: int) -> None:
    context = replace(context_of(task), evaluation_batch=batch)
    inputs, parts = {"weights": first(task)["weights"]}, ((0, cut), (cut, SAMPLES - cut))
    answers = [
        run_kind("evaluate", inputs, {"model": {}, "split": "test", "start": start, "count": count}, context)[1]
        for start, count in parts
    ]
    weights = [answer.get("weight.loss", answer["samples"]) for answer in answers]
    mean = sum(answer.get("loss", 0.0) * weight for answer, weight in zip(answers, weights, strict=True)) / sum(weights)
    assert mean == pytest.approx(plain(task, torch.arange(SAMPLES))[1], rel=1e-6)


class InvalidWeight(Tagger):
    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        return Weighted(model(batch[0]).sum(), float("nan"))


def test_an_invalid_weight_is_rejected() -> None:
    task = InvalidWeight()
    with pytest.raises(MetricsInvalid, match=r"Task\.loss returned a weight of nan"):
        run(task, "gradient", {"weights": first(task)["weights"]}, epoch=0, block=0, batch_size=4)
