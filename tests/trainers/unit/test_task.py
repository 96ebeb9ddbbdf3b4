"""The defaults of `Task`, and the example task."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from examples.fashion_mnist.task import ACTIVATIONS, FashionMnist
from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Split, Weighted
from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.weights.flat_parameter_layout import Layout

BATCH = (torch.tensor([[2.0, 0.0], [0.0, 2.0], [3.0, 0.0]]), torch.tensor([0, 1, 1]))


class Doubled(Digits):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return 2 * cross_entropy(model(inputs), targets)


def test_default_metrics_are_accuracy_and_the_tasks_own_loss() -> None:
    loss = cross_entropy(*BATCH).item()
    assert Digits().metrics(nn.Identity(), BATCH) == {"accuracy": pytest.approx(2 / 3), "loss": loss}
    assert Doubled().metrics(nn.Identity(), BATCH)["loss"] == pytest.approx(2 * loss)


class Squared(Digits):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return (model(inputs).squeeze(-1) - targets).square().mean()


class TwoInputs(nn.Module):
    """A model of two inputs, which a loss of its own gives it."""

    def forward(self, one: Tensor, other: Tensor) -> Tensor:
        return one - other


class Distance(Digits):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        parts = list(batch.values()) if isinstance(batch, dict) else batch
        return model(*parts).square().mean()


class Words(Digits):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


NUMBERS = torch.arange(12.0).view(6, 2)


@pytest.mark.parametrize(
    ("task", "model", "batch"),
    [
        (Squared(), nn.Identity(), (torch.rand(6, 1), torch.randint(2, (6,)))),  # one logit
        (Squared(), nn.Identity(), (torch.rand(6), torch.rand(6))),
        (Squared(), nn.Identity(), (NUMBERS, NUMBERS)),
        (Squared(), nn.Identity(), (torch.rand(6, 6, 1), torch.randint(2, (6, 6)))),  # class numbers in another place
        (Words(), nn.Identity(), (torch.rand(6, 4, 4), torch.randint(4, (6, 4)))),  # an ambiguous class dimension
        (Digits(), nn.Identity(), (torch.rand(6, 3), torch.rand(6, 3))),  # probabilities
        (Distance(), TwoInputs(), (NUMBERS, NUMBERS + 1)),
        (Distance(), TwoInputs(), {"one": NUMBERS, "other": NUMBERS + 1}),
    ],
)
def test_if_accuracy_does_not_apply_the_default_metric_is_the_loss(task: Digits, model: nn.Module, batch: Any) -> None:
    loss = task.loss(model, batch)
    assert isinstance(loss, Tensor)
    assert task.metrics(model, batch) == {"loss": loss.item()}


@pytest.mark.parametrize("task", [Digits(), Doubled()])
@pytest.mark.parametrize("shape", [(9,), (9, 2), (9, 2, 4)])
def test_ignored_targets_are_excluded_from_accuracy(task: Digits, shape: tuple[int, ...]) -> None:
    torch.manual_seed(1)
    outputs = torch.rand(shape[0], 3, *shape[1:])
    targets = torch.randint(3, shape)
    targets.view(-1)[::3] = -100
    counted = targets != -100
    right = outputs.argmax(dim=1)[counted] == targets[counted]
    accuracy = task.metrics(nn.Identity(), (outputs, targets))["accuracy"]
    assert isinstance(accuracy, Weighted)
    assert (float(accuracy.mean), accuracy.weight) == (right.double().mean().item(), int(counted.sum()))


class WithoutFiles(FashionMnist):
    folder = Path("no such folder")


@pytest.mark.parametrize("activation", ACTIVATIONS)
def test_the_example_falls_back_to_mnist1d_without_files(activation: str) -> None:
    task = WithoutFiles()
    signals, _ = load_batch(task.data(Split.VALIDATION), torch.arange(4), torch.device("cpu"))
    assert task.model(width=6, activation=activation)(signals).shape == (4, 10)
    assert Layout.from_module(task.model()).size == 196_618


def test_the_example_on_fashion_mnist_has_at_most_half_a_million_parameters(tmp_path: Path) -> None:
    class WithFiles(FashionMnist):
        folder = tmp_path

    model = WithFiles().model()
    assert Layout.from_module(model).size == 422_346
    assert model(torch.zeros(2, 1, 28, 28)).shape == (2, 10)
