"""Stacking reaches its optimum, and its module applies the fitted weights."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from sklearn.linear_model import Ridge
from torch import Tensor, nn
from torch.export import Dim, export
from torch.nn.functional import cross_entropy, one_hot

from ripieno.trainers.merging.ensembles.ensemble import Quantiles, Stacked
from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import (
    PRIOR_STRENGTH,
    fit_exact_weights,
    fit_stacked_weights,
    make_uniform_weights,
)
from ripieno.trainers.merging.ensembles.predictions import MemberPredictions
from tests.merge.trainers.test_ensemble import Constant

seeds = st.integers(0, 2**32)


def classifiers(seed: int, members: int, samples: int = 80) -> tuple[list[Tensor], Tensor]:
    """Logits of members that know some classes better than others, and the classes."""
    draw = torch.Generator().manual_seed(seed)
    targets = torch.randint(0, 4, (samples,), generator=draw)
    skill = 5 * torch.rand(members, 1, 4, generator=draw)
    return list(torch.randn(members, samples, 4, generator=draw) + skill * one_hot(targets, 4)), targets


def module_of(logits: list[Tensor], weights: Tensor) -> Stacked:
    module = Stacked([Constant(one) for one in logits], weights.shape[1])
    module.weights.copy_(weights)
    return module


@given(seed=seeds, members=st.integers(2, 5))
def test_classification_stacking_reaches_a_stationary_point(seed: int, members: int) -> None:
    """Checked with autograd's gradient of the module's loss."""
    logits, targets = classifiers(seed, members)
    weights = fit_stacked_weights(MemberPredictions.from_predictions([one.softmax(dim=1) for one in logits], targets))
    assert float(weights[:-1].min()) >= 0
    module = module_of(logits, weights).double()
    module.weights.copy_(weights).requires_grad_()
    held_to = torch.cat((torch.full((members, 4), 1 / members), torch.zeros(1, 4)))
    loss = (
        cross_entropy(module(torch.ones(1)), targets) + PRIOR_STRENGTH / 80 * (module.weights - held_to).square().sum()
    )
    (slopes,) = torch.autograd.grad(loss, module.weights)
    assert float(slopes[weights > 0].abs().max()) < 1e-3
    assert float(slopes.min()) > -1e-3


@given(seed=seeds, members=st.integers(1, 4))
def test_regression_stacking_equals_scikit_learns_ridge(seed: int, members: int) -> None:
    draw = np.random.default_rng(seed)
    truth = draw.normal(size=(60, 2))
    predictions = [truth * draw.uniform(0.5, 2) + draw.normal(size=(60, 2)) + 3 for _ in range(members)]
    weights = fit_stacked_weights(
        MemberPredictions.from_predictions(list(map(torch.from_numpy, predictions)), torch.from_numpy(truth))
    ).numpy()
    for output in (0, 1):
        own = np.stack([prediction[:, output] for prediction in predictions], axis=1)
        left = truth[:, output] - own.mean(axis=1)
        ridge = Ridge(alpha=PRIOR_STRENGTH * left.var()).fit(own, left)
        if (expected := ridge.coef_ + 1 / members).min() > 0:
            np.testing.assert_allclose(weights[:, output], [*expected, ridge.intercept_], rtol=1e-6, atol=1e-8)
        assert weights[:-1, output].min() >= 0


def test_the_regression_module_adds_its_bias_for_any_shape() -> None:
    predictions = [torch.randn(7), torch.randn(7)]
    module = Stacked([Constant(one) for one in predictions], 1, is_regression=True)
    module.weights.copy_(torch.tensor([[2.0], [0.5], [3.0]]))
    torch.testing.assert_close(module(torch.ones(1)), 2 * predictions[0] + predictions[1] / 2 + 3)


def test_per_class_weights_beat_one_weight_per_member() -> None:
    draw = torch.Generator().manual_seed(1)
    targets = torch.arange(2000) % 4
    knows = torch.tensor([[4.0, 4, 0, 0], [0, 0, 4, 4]])
    logits = [torch.randn(2000, 4, generator=draw) + own * one_hot(targets, 4) for own in knows]
    fitted = MemberPredictions.from_predictions([one[:1000].softmax(dim=1) for one in logits], targets[:1000])
    others = [one[1000:] for one in logits]
    by_class = module_of(others, fit_stacked_weights(fitted))(torch.ones(1))
    by_one = torch.einsum("m,msc->sc", fit_exact_weights(fitted), torch.stack(others).softmax(dim=2).double()).log()
    assert cross_entropy(by_class, targets[1000:]) < 0.8 * cross_entropy(by_one, targets[1000:])


@pytest.mark.parametrize("samples", [2, 5])
def test_few_samples_leave_the_weights_nearly_equal(samples: int) -> None:
    logits, targets = classifiers(1, 3, samples)
    predicted = MemberPredictions.from_predictions([one.softmax(dim=1) for one in logits], targets)
    torch.testing.assert_close(
        fit_stacked_weights(predicted)[:-1], make_uniform_weights(predicted)[:, None].expand(3, 4), rtol=0, atol=0.2
    )


def test_a_new_module_weights_all_members_equally() -> None:
    members = [nn.Linear(4, 3), nn.Linear(4, 3)]
    inputs = torch.randn(5, 4)
    mean = torch.stack([member(inputs).log_softmax(dim=1) for member in members]).mean(dim=0)
    torch.testing.assert_close(Stacked(members, 3)(inputs), mean.log_softmax(dim=1))


@pytest.mark.parametrize("kind", [partial(Stacked, outputs=3), partial(Quantiles, levels=(0.1, 0.5, 0.9))])
@pytest.mark.slow
def test_the_module_exports_for_any_batch_size(kind: Callable[..., nn.Module]) -> None:
    """The module is exported as the tracker does for MLflow."""
    module = kind([nn.Linear(4, 3), nn.Linear(4, 3)]).eval()
    exported = export(module, (torch.randn(2, 4),), dynamic_shapes=({0: Dim.DYNAMIC},)).module()
    inputs = torch.randn(7, 4)
    torch.testing.assert_close(exported(inputs), module(inputs))
