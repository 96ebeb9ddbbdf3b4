"""Greedy ensemble selection with replacement: never worse than the best member, and independent of their order."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.nn.functional import one_hot

from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import BAGS, ROUNDS, fit_greedy_weights, select
from ripieno.trainers.merging.ensembles.predictions import MemberPredictions

seeds = st.integers(0, 2**32)


def draw_classifiers(seed: int, members: int, samples: int = 40) -> MemberPredictions:
    draw = torch.Generator().manual_seed(seed)
    targets = torch.randint(0, 4, (samples,), generator=draw)
    skill = 3 * torch.rand(members, 1, 1, generator=draw)
    logits = torch.randn(members, samples, 4, generator=draw) + skill * one_hot(targets, 4)
    return MemberPredictions.from_predictions(list(logits.softmax(dim=2)), targets)


def draw_regressors(seed: int, members: int) -> MemberPredictions:
    draw = torch.Generator().manual_seed(seed)
    targets = torch.randn(30, 2, generator=draw)
    return MemberPredictions.from_predictions(
        [targets + torch.randn(30, 2, generator=draw) for _ in range(members)], targets
    )


def squared(errors: Tensor) -> Tensor:
    return errors.square().mean(dim=1)


def select_with_plain_loop(errors: np.ndarray, rounds: int) -> np.ndarray:
    """The same as a plain loop over lists of members."""
    taken: list[int] = []
    best: tuple[float, list[int]] = (np.inf, [])
    for _ in range(rounds):
        losses = [np.square(errors[[*taken, new]].mean(axis=0)).mean() for new in range(len(errors))]
        taken = [*taken, int(np.argmin(np.round(losses, 12)))]
        if min(losses) < best[0] - 1e-12:
            best = (min(losses), taken)
    return np.bincount(best[1], minlength=len(errors)) / len(best[1])


@given(seed=seeds, members=st.integers(1, 6))
def test_selection_equals_a_plain_loop(seed: int, members: int) -> None:
    errors = np.random.default_rng(seed).normal(size=(members, 12))
    np.testing.assert_allclose(
        select(torch.from_numpy(errors), squared, 12).numpy(), select_with_plain_loop(errors, 12)
    )


@given(seed=seeds, members=st.integers(1, 8))
def test_weights_are_selection_frequencies_and_no_single_member_is_better(seed: int, members: int) -> None:
    errors = torch.randn(members, 20, generator=torch.Generator().manual_seed(seed)).double()
    weights = select(errors, squared)
    assert float(weights.sum()) == pytest.approx(1)
    assert any(torch.allclose(weights * size, (weights * size).round()) for size in range(1, ROUNDS + 1))
    assert float(squared((weights @ errors)[None])) <= float(squared(errors).min()) + 1e-12


def test_the_first_of_equal_members_is_selected() -> None:
    errors = torch.tensor([[3.0], [1.0], [1.0]]).double()
    assert select(errors, squared).tolist() == [0, 1, 0]


@pytest.mark.parametrize("predicted", [draw_classifiers, draw_regressors])
@given(seed=seeds, members=st.integers(2, 9))
@pytest.mark.slow
def test_the_order_of_the_members_changes_no_weight(predicted: object, seed: int, members: int) -> None:
    given_: MemberPredictions = predicted(seed, members)  # type: ignore[operator]
    order = torch.randperm(members, generator=torch.Generator().manual_seed(seed))
    weights = fit_greedy_weights(given_)
    assert float(weights.sum()) == pytest.approx(1)
    assert float(weights.min()) >= 0
    turned = MemberPredictions(given_.members[order], given_.targets, given_.is_regression)
    torch.testing.assert_close(fit_greedy_weights(turned), weights[order])


def test_a_member_that_is_always_right_has_all_the_weight_of_its_bags() -> None:
    predicted = draw_classifiers(3, 4, samples=500)
    with_truth = MemberPredictions(
        torch.cat([predicted.members, predicted.targets[None]]), predicted.targets, is_regression=False
    )
    weight = float(fit_greedy_weights(with_truth)[-1])
    assert weight * BAGS == pytest.approx(round(weight * BAGS))
    assert 0.3 < weight < 1


def test_two_members_are_always_compared() -> None:
    """A bag of one would have nothing to choose."""
    draw = torch.Generator().manual_seed(1)
    truth = torch.randn(50, 1, generator=draw)
    assert fit_greedy_weights(MemberPredictions.from_predictions([truth + 9, truth], truth)).tolist() == [0, 1]
