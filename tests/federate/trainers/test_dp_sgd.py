"""DP-SGD against a plain loop over single samples."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from ripieno.testing.example_tasks import ARCHITECTURES, Digits
from ripieno.testing.federated_rounds import PLAIN_SGD
from ripieno.trainers import Context, Split, run_kind, unflatten
from ripieno.trainers.errors import ClientTooSmall
from ripieno.trainers.operations.federate.local_client_training import CLIPPED
from ripieno.trainers.training.dp_sgd import PrivateStep, SamplePrivacy
from ripieno.trainers.training.privacy_accounting import compute_epsilon, compute_sampling
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Batch
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.trainers.zoo.tasks import Codebook

MODEL = {"architecture": "mlp"}
SAMPLES = torch.arange(40)
CONTEXT = Context(Digits(), 0)
WEIGHTS = run_kind("init", {}, {"model": MODEL}, CONTEXT)[0]["weights"]


def delta(privacy: SamplePrivacy, batch_size: int = len(SAMPLES)) -> tuple[torch.Tensor, float]:
    """Return the update of one step with learning rate 1, and the number of clipped gradients."""
    model = CONTEXT.model(MODEL)
    model.load(WEIGHTS)
    step = take_step(model, CONTEXT, SAMPLES, batch_size, 1.0, privacy)
    return model.weights()[PARAMETERS] - WEIGHTS[PARAMETERS], step.clipped / max(step.seen, 1)


def take_step(model, context, samples, batch_size, lr, privacy):
    optimizer = model.optimizer({"name": "sgd", "lr": lr})
    step = PrivateStep(privacy, samples, model, TrainOptions(batch_size=batch_size), context, optimizer)
    next(step.run(map(Batch, step.sample_batches())))
    return step


@pytest.mark.parametrize("clip_norm", [1e6, 0.5])
def test_without_noise_a_step_is_the_mean_of_the_clipped_gradients(clip_norm: float) -> None:
    moved, clipped = delta(SamplePrivacy(clip_norm, 0.0))
    plain = unflatten(ARCHITECTURES["mlp"](), WEIGHTS)
    total, longer = torch.zeros_like(moved), 0
    for sample in SAMPLES:
        loss = Digits().loss(plain, CONTEXT.batch(Split.TRAIN, sample[None]))
        gradient = torch.cat([one.reshape(-1) for one in torch.autograd.grad(loss, list(plain.parameters()))])
        longer += int(gradient.norm() > clip_norm)
        total += gradient / max(1.0, float(gradient.norm()) / clip_norm)
    assert torch.allclose(moved, -total / len(SAMPLES), atol=1e-6)
    assert clipped == longer / len(SAMPLES) == (clip_norm == 0.5)


def test_a_sample_affects_only_its_own_gradient_even_if_it_updates_buffers() -> None:
    context = Context(Codebook(), 0)
    model, weights = context.model({}), run_kind("init", {}, {"model": {}}, context)[0]["weights"]

    def total(*samples: int) -> torch.Tensor:
        model.load(weights)
        take_step(model, context, torch.tensor(samples), len(samples), float(len(samples)), SamplePrivacy(1.0, 0.0))
        return weights[PARAMETERS] - model.weights()[PARAMETERS]

    torch.testing.assert_close(total(*range(24)), total(0) + total(*range(1, 24)))


def test_the_noise_has_the_requested_deviation_and_never_repeats() -> None:
    without, _ = delta(SamplePrivacy(1.5, 0.0))
    one, other = (delta(SamplePrivacy(1.5, 2.0))[0] - without for _ in range(2))
    assert float(one.std()) == pytest.approx(2.0 * 1.5 / len(SAMPLES), rel=0.05)
    assert abs(float(torch.corrcoef(torch.stack([one, other]))[0, 1])) < 0.1


def test_samples_are_poisson_sampled() -> None:
    """Each gradient is cut to 1, so that no step is longer than the samples in it: 10 of 40 in the mean."""
    lengths = [float(delta(SamplePrivacy(1e-3, 0.0), batch_size=10)[0].norm()) for _ in range(20)]
    assert len(set(lengths)) > 1


def test_a_client_that_has_spent_its_budget_stops_participating() -> None:
    params = {
        "client": "a",
        "simulated": None,
        "epochs": 1,
        "batch_size": 600,
        "optimizer": PLAIN_SGD,
        "model": MODEL,
        "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0, "epsilon": 9.0, "taken": 3.0},
    }
    run_kind("local_update", {"weights": WEIGHTS}, params, CONTEXT)
    params["privacy"] = {**params["privacy"], "taken": 30.0}  # type: ignore[dict-item]
    with pytest.raises(ClientTooSmall, match=r"epsilon\) to \d+(\.\d+)?, .* 9$"):
        run_kind("local_update", {"weights": WEIGHTS}, params, CONTEXT)


def test_the_budget_is_checked_against_all_planned_steps() -> None:
    """One sample more than a batch makes two steps here, although ordinary training would take one."""
    samples = CONTEXT.samples(Split.TRAIN)
    rate, steps = compute_sampling(samples, samples - 1, 1)
    assert steps == 2
    params = {
        "client": "a",
        "simulated": None,
        "epochs": 1,
        "batch_size": samples - 1,
        "optimizer": PLAIN_SGD,
        "model": MODEL,
        "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0, "epsilon": 1.01 * compute_epsilon(rate, 1, 1.0, 1e-5)},
    }
    with pytest.raises(ClientTooSmall, match=r"epsilon.*budget"):
        run_kind("local_update", {"weights": WEIGHTS}, params, CONTEXT)


class Counting(nn.Module):
    """Records its inputs in a buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, 10)
        self.register_buffer("seen", torch.zeros(64))

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        self.seen += images.flatten(1).sum(0)
        return self.layer(images.flatten(1))  # type: ignore[no-any-return]


class Counted(Digits):
    def model(self) -> nn.Module:  # type: ignore[override]
        return Counting()


def test_a_client_returns_its_buffers_unchanged() -> None:
    context = Context(Counted(), 0)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    params = {
        "client": "a",
        "simulated": None,
        "epochs": 1,
        "batch_size": 500,
        "optimizer": PLAIN_SGD,
        "model": {},
        "privacy": {"clip_norm": 1.0, "noise_multiplier": 1.0},
    }
    outputs, metrics = run_kind("local_update", {"weights": weights}, params, context)
    assert not outputs["update"]["buffer.seen"].any()
    assert not torch.equal(outputs["update"][PARAMETERS], weights[PARAMETERS])
    assert 0 <= metrics[CLIPPED] <= 1
    assert metrics["weight"] == metrics["samples"] == context.samples(Split.TRAIN)
