"""Learning coefficients: the closed form equals autograd's gradient, and the result is never worse than the start."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import repeat
from typing import get_args

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers.aggregation.fedlaw import Learn
from ripieno.trainers.aggregation.fedlaw_weight_optimization import FedLawCombination
from ripieno.trainers.optimizing.merge_coefficient_learning import CoefficientSettings, Keep, learn_coefficients
from ripieno.trainers.tensors.deterministic_sums import weighted_mean

SIZE = 23


def normal(seed: int, *shape: int, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=dtype)


def models(seed: int, count: int, dtype: torch.dtype = torch.float64) -> list[Tensor]:
    return list(normal(seed, count, SIZE, dtype=dtype))


def curved_loss(weights: Tensor, batch: Tensor) -> Tensor:
    """Smooth, neither convex nor symmetric, so that no term of a gradient cancels by chance."""
    return (weights * batch).sum().sin() + (weights - batch).pow(2).mean() + weights.exp().mean()


@dataclass
class Curved:
    """An objective for `curved_loss` that records its scores."""

    batch: Tensor
    scores: list[float] = field(default_factory=list)

    def loss_and_gradient(self, weights: Tensor, batch: Tensor) -> tuple[float, Tensor]:
        leaf = weights.clone().requires_grad_()
        loss = curved_loss(leaf, batch)
        (gradient,) = torch.autograd.grad(loss, leaf)
        return loss.item(), gradient

    def score(self, weights: Tensor) -> float:
        self.scores.append(curved_loss(weights, self.batch).item())
        return self.scores[-1]


samples_of = st.lists(st.integers(1, 1000).map(float), min_size=1, max_size=9)


@given(st.integers(0, 10**6), samples_of, st.floats(-0.6, 0.6))
def test_the_closed_form_is_the_gradient_that_autograd_finds(seed: int, samples: list[float], s: float) -> None:
    weights, batch = models(seed, len(samples)), normal(seed + 1, SIZE)
    shares = FedLawCombination(weights, samples)
    scalars = shares.start() + normal(seed + 2, len(samples) + 1)
    scalars[-1] = s
    leaf = scalars.clone().requires_grad_()
    combined = leaf[-1].exp() * (leaf[:-1].softmax(0)[:, None] * torch.stack(weights)).sum(0)
    (expected,) = torch.autograd.grad(curved_loss(combined, batch), leaf)
    torch.testing.assert_close(shares.combine(scalars), combined.detach(), rtol=1e-12, atol=1e-12)
    _, gradient = Curved(batch).loss_and_gradient(shares.combine(scalars), batch)
    torch.testing.assert_close(shares.backpropagate(scalars, gradient), expected, rtol=1e-12, atol=1e-12)


@given(st.integers(0, 10**6), samples_of, st.sampled_from([torch.float32, torch.float64]))
def test_coefficients_start_at_the_sample_weighted_mean(seed: int, samples: list[float], dtype: torch.dtype) -> None:
    weights = models(seed, len(samples), dtype)
    shares = FedLawCombination(weights, samples)
    combined = shares.combine(shares.start())
    assert combined.dtype == dtype
    torch.testing.assert_close(combined, weighted_mean(weights, samples))
    assert shares.scale(shares.start()) == 1.0


@given(st.integers(0, 10**6), samples_of, st.floats(0.001, 3.0))
def test_coefficients_stay_on_the_simplex_and_the_scale_within_its_limit(
    seed: int, samples: list[float], lr: float
) -> None:
    weights, batch = models(seed, len(samples)), normal(seed + 1, SIZE)
    shares = FedLawCombination(weights, samples, limit=0.5)
    learned = learn_coefficients(shares, Curved(batch), repeat(batch, 8), CoefficientSettings(lr=lr))
    assert shares.shares(learned.scalars).sum().item() == pytest.approx(1.0)
    assert shares.shares(learned.scalars).min() >= 0
    assert abs(learned.scalars[-1].item()) <= 0.5


@given(st.integers(0, 10**6), samples_of, st.floats(0.001, 3.0), st.sampled_from(Keep), st.integers(0, 9))
def test_the_result_is_never_worse_than_the_start(
    seed: int, samples: list[float], lr: float, keep: Keep, steps: int
) -> None:
    batch = normal(seed + 1, SIZE)
    shares, objective = FedLawCombination(models(seed, len(samples)), samples), Curved(batch)
    learned = learn_coefficients(
        shares, objective, repeat(batch, steps), CoefficientSettings(lr=lr, keep=keep, evaluate_every=2)
    )
    assert learned.steps == steps
    assert learned.before == objective.scores[0]
    assert learned.after <= learned.before
    assert learned.better == (learned.after < learned.before)
    assert objective.score(shares.combine(learned.scalars)) == learned.after
    if not learned.better:
        assert torch.equal(learned.scalars, shares.start())
    if keep is Keep.BEST:
        assert learned.after == min(objective.scores)


@pytest.mark.parametrize("which", get_args(Learn))
def test_fixed_coefficients_keep_their_initial_values(which: Learn) -> None:
    batch, samples = normal(1, SIZE), [3.0, 1.0, 2.0]
    shares = FedLawCombination(models(0, 3), samples, learn=which)
    learned = learn_coefficients(shares, Curved(batch), repeat(batch, 5), CoefficientSettings())
    assert learned.better
    assert (shares.scale(learned.scalars) == 1.0) == (which == "lambda")
    unmoved = torch.equal(shares.shares(learned.scalars), torch.tensor([3.0, 1.0, 2.0], dtype=torch.float64) / 6)
    assert unmoved == (which == "gamma")


def test_a_harmful_model_gets_a_near_zero_coefficient() -> None:
    target = normal(5, SIZE)

    @dataclass
    class Nearest:
        def loss_and_gradient(self, weights: Tensor, batch: None) -> tuple[float, Tensor]:
            return self.score(weights), 2 * (weights - target)

        def score(self, weights: Tensor) -> float:
            return (weights - target).square().sum().item()

    near = [target + 0.1 * normal(seed, SIZE) for seed in range(3)]
    shares = FedLawCombination([*near, -target], [1.0] * 4, learn="lambda")
    learned = learn_coefficients(shares, Nearest(), repeat(None, 300), CoefficientSettings())
    assert shares.shares(learned.scalars)[3] < 0.05


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_learning_stops_at_the_first_non_finite_value(bad: float) -> None:
    batch = normal(1, SIZE)

    @dataclass
    class Breaks(Curved):
        steps: int = 0

        def loss_and_gradient(self, weights: Tensor, batch: Tensor) -> tuple[float, Tensor]:
            self.steps += 1
            loss, gradient = super().loss_and_gradient(weights, batch)
            return (loss, gradient) if self.steps < 3 else (loss, gradient * bad)

    shares = FedLawCombination(models(0, 3), [1.0, 2.0, 3.0])
    learned = learn_coefficients(shares, Breaks(batch), repeat(batch, 9), CoefficientSettings())
    assert learned.steps == 2
    assert not learned.better
    assert torch.equal(learned.scalars, shares.start())


def test_weights_that_cannot_be_scored_are_not_kept() -> None:
    batch = normal(1, SIZE)

    @dataclass
    class Unscored(Curved):
        def score(self, weights: Tensor) -> float:
            return super().score(weights) if not self.scores else float("nan")

    learned = learn_coefficients(
        FedLawCombination(models(0, 2), [1.0, 1.0]), Unscored(batch), repeat(batch, 4), CoefficientSettings()
    )
    assert not learned.better
    assert learned.after == learned.before


def test_learning_is_deterministic() -> None:
    batch = normal(1, SIZE, dtype=torch.float32)
    weights = models(0, 20, torch.float32)
    learned = [
        learn_coefficients(
            FedLawCombination(weights, [1.0] * 20), Curved(batch), repeat(batch, 20), CoefficientSettings()
        ).scalars
        for _ in range(2)
    ]
    assert torch.equal(*learned)


def test_the_models_are_not_modified() -> None:
    batch, weights = normal(1, SIZE), models(0, 3)
    copies = [model.clone() for model in weights]
    learn_coefficients(FedLawCombination(weights, [1.0] * 3), Curved(batch), repeat(batch, 3), CoefficientSettings())
    assert all(torch.equal(model, copy) for model, copy in zip(weights, copies, strict=True))
