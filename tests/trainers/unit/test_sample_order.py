"""A custom `Task.order` gives what torch's samplers would."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset, WeightedRandomSampler

from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.errors import OrderInvalid
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.training.subset_loader import SubsetLoader

SAMPLES, SEED = 600, 4
CLASSES = (torch.arange(SAMPLES) % 20 == 0).long()  # one in twenty


class Balanced(Task):
    """Draws as many of the rare class as of the other, as a WeightedRandomSampler does."""

    def model(self) -> nn.Module:
        return nn.Linear(1, 2)

    def data(self, split: Split) -> TensorDataset:
        return TensorDataset(torch.arange(SAMPLES)[:, None].float(), CLASSES)

    def order(self, data: Any, samples: Tensor) -> Tensor:
        classes = data.tensors[1][samples]
        return samples[torch.multinomial(1 / classes.bincount()[classes], len(samples), replacement=True)]


class Returning(Balanced):
    what: Any = None

    def order(self, data: Dataset[Any], samples: Tensor) -> Any:
        return self.what


def test_an_epoch_equals_torchs_sampler_and_balances_classes() -> None:
    order = Context(Balanced(), SEED).order(3)
    torch.manual_seed(derive_seed(SEED, "epoch", 3))
    weights = 1 / CLASSES.bincount()[CLASSES]
    assert order.tolist() == list(WeightedRandomSampler(weights.tolist(), SAMPLES))
    assert 0.4 < CLASSES[order].float().mean() < 0.6


def test_gradients_follow_the_custom_order() -> None:
    context = Context(Balanced(), SEED)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    params = {"model": {}, "epoch": 2, "block": 5, "batch_size": 10}
    _, metrics = run_kind("gradient", {"weights": weights}, params, context)
    inputs, targets = context.batch(Split.TRAIN, context.order(2)[50:60])
    model = context.model({})
    model.load(weights)
    assert metrics["loss"] == nn.functional.cross_entropy(model.module(inputs), targets).item()


class Texts(Balanced):
    """Sample i is a text of i % 50 words."""

    def order(self, data: Any, samples: Tensor) -> Tensor:
        pools = super().order(data, samples).split(100)
        return torch.cat([pool[(pool % 50).argsort()] for pool in pools])


def test_batches_can_have_samples_of_about_the_same_length() -> None:
    order = Context(Texts(), SEED).order(0)
    lengths = (order % 50).split(10)
    assert max(int(batch.max() - batch.min()) for batch in lengths) < 20
    assert order.unique().numel() < SAMPLES  # of weighted samples, some come twice


def test_a_client_draws_from_its_own_samples() -> None:
    own = torch.arange(0, SAMPLES, 4)
    data = SubsetLoader(Context(Balanced(), SEED), Split.TRAIN, own, batch_size=20)
    batches = [data.context.batch(data.split, indices) for indices in data.steps(0)]
    seen = torch.cat([inputs for inputs, _ in batches]).flatten().long()
    assert len(seen) == len(own)
    assert set(seen.tolist()) < set(own.tolist())
    assert 0.3 < torch.cat([targets for _, targets in batches]).float().mean() < 0.7


def test_the_orders_of_two_consecutive_epochs_are_cached() -> None:
    context = Context(Balanced(), SEED)
    assert context.order(6) is context.order(6)
    last = context.order(6)
    context.order(7)
    assert context.order(6) is last


@pytest.mark.parametrize(
    ("what", "pattern"),
    [
        (range(SAMPLES - 1), r"int64 \[599\] for 600 samples"),
        (torch.rand(SAMPLES), r"float32 \[600\] for 600 samples"),
        (range(1, SAMPLES + 1), "index 600"),
        (range(-1, SAMPLES - 1), "index -1"),
    ],
)
def test_an_invalid_order_is_rejected(what: Any, pattern: str) -> None:
    task = Returning()
    task.what = what
    with pytest.raises(OrderInvalid, match=pattern):
        Context(task, SEED).order(0)
