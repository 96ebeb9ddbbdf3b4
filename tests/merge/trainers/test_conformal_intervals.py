"""Coverage of calibrated quantile ensembles."""

from __future__ import annotations

from math import ceil, floor

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from sklearn.metrics import mean_pinball_loss
from torch import Tensor

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.merging.ensembles.conformal_intervals import (
    calibrate_quantiles,
    minimize_pinball_loss,
    require_calibration_samples,
)
from ripieno.trainers.merging.ensembles.ensemble import Quantiles
from ripieno.trainers.merging.ensembles.ensemble_weight_fitting import (
    WEIGHTINGS,
    fit_ensemble_weights,
    make_uniform_weights,
)
from ripieno.trainers.merging.ensembles.predictions import MemberPredictions
from ripieno.trainers.tasks.metrics import compute_coverage, compute_pinball_loss
from tests.merge.trainers.test_ensemble import Constant

LEVELS = (0.1, 0.25, 0.8)

seeds = st.integers(0, 2**32)


def quantiles(seed: int, members: int, samples: int = 60) -> tuple[list[Tensor], Tensor]:
    """Return predictions of biased, noisy and partly overconfident members, and the targets."""
    draw = torch.Generator().manual_seed(seed)
    truth = torch.randn(samples, 1, generator=draw)
    middles = (
        truth + 0.5 * torch.randn(members, samples, 1, generator=draw) + torch.randn(members, 1, 1, generator=draw)
    )
    return list(middles + torch.rand(members, 1, 1, generator=draw) * torch.tensor([-1.0, -0.5, 1.0])), truth


def test_the_pinball_loss_is_that_of_scikit_learn() -> None:
    (outputs,), truth = quantiles(1, 1)
    expected = [mean_pinball_loss(truth[:, 0], outputs[:, place], alpha=level) for place, level in enumerate(LEVELS)]
    assert float(compute_pinball_loss(outputs, truth[:, 0], LEVELS)) == pytest.approx(np.mean(expected), rel=1e-5)


@pytest.mark.parametrize(
    ("outputs", "targets", "levels", "expected"),
    [
        (torch.ones(4, 2), torch.ones(4), LEVELS, r"\[4, 2\].* 3"),
        (torch.ones(4, 3), torch.ones(4, 3), LEVELS, r"targets .*\[4, 3\]"),
        (torch.ones(4, 3), torch.ones(4).long(), LEVELS, r"torch\.int64.*float"),
        (torch.ones(4, 2), torch.ones(4), (0.9, 0.1), r"0\.9, 0\.1.*increasing"),
    ],
)
def test_invalid_quantile_predictions_are_rejected(
    outputs: Tensor, targets: Tensor, levels: tuple[float, ...], expected: str
) -> None:
    with pytest.raises(ValueError, match=expected):
        compute_pinball_loss(outputs, targets, levels)


@given(seed=seeds, members=st.integers(2, 6))
def test_the_weights_minimize_the_pinball_loss(seed: int, members: int) -> None:
    """This suffices because the loss is convex."""
    predictions, truth = quantiles(seed, members)
    predicted = MemberPredictions.from_predictions(predictions, truth, LEVELS)
    weights = minimize_pinball_loss(predicted)

    def loss(weights: Tensor) -> float:
        return float(
            compute_pinball_loss(torch.einsum("m,msl->sl", weights, predicted.members), truth.double(), LEVELS)
        )

    assert float(weights.min()) >= 0
    assert float(weights.sum()) == pytest.approx(1)
    for corner in torch.eye(members, dtype=torch.float64):
        assert loss(0.999 * weights + 0.001 * corner) >= loss(weights) - 1e-9


@pytest.mark.parametrize("weighting", WEIGHTINGS)
@pytest.mark.slow
def test_each_quantile_has_its_nominal_coverage_on_new_samples(weighting: str) -> None:
    """Oracle: among n + 1 exchangeable samples the last has a uniform rank, however good the members are."""
    below, draws, samples = np.zeros(3), 60, 60
    for seed in range(draws):
        predictions, truth = quantiles(seed, 3, 1000)
        fitted = [prediction[:samples] for prediction in predictions]
        weights = fit_ensemble_weights(weighting, MemberPredictions.from_predictions(fitted, truth[:samples], LEVELS))
        module = Quantiles([Constant(prediction[samples:]) for prediction in predictions], LEVELS)
        module.weights.copy_(weights)
        below += (truth[samples:] < module(torch.ones(1))).double().mean(dim=0).numpy() / draws
    kept = samples // 2 + 1
    expected = [floor(kept * LEVELS[0]) / kept, floor(kept * LEVELS[1]) / kept, ceil(kept * LEVELS[2]) / kept]
    np.testing.assert_allclose(below, expected, atol=0.03)


def test_offsets_are_calibrated_on_samples_not_used_for_the_weights() -> None:
    predictions, truth = quantiles(5, 3)
    seen: list[Tensor] = []

    def weigh_(predicted: MemberPredictions) -> Tensor:
        seen.append(predicted.targets[:, 0])
        return make_uniform_weights(predicted)

    weights = calibrate_quantiles(weigh_, MemberPredictions.from_predictions(predictions, truth, LEVELS))
    assert torch.equal(seen[0], truth[1::2, 0].double())
    errors = truth[::2] - torch.stack(predictions).mean(dim=0)[::2]
    for error, constant, rank in zip(errors.T, weights[-1], (3, 7, 25), strict=True):
        assert int((error.double() < constant - 1e-6).sum()) == rank - 1


@given(seed=seeds)
def test_crossing_quantiles_are_moved_outwards(seed: int) -> None:
    raw = torch.randn(20, 3, generator=torch.Generator().manual_seed(seed))
    outputs = Quantiles([Constant(raw), Constant(raw)], LEVELS)(torch.ones(1))
    assert bool((outputs.diff(dim=1) >= 0).all())
    assert bool((outputs[:, :2] <= raw[:, :2]).all())
    assert bool((outputs[:, 2] >= raw[:, 2]).all())
    risen = raw.sort().values
    torch.testing.assert_close(Quantiles([Constant(risen), Constant(risen)], LEVELS)(torch.ones(1)), risen)
    truth = torch.zeros(20)
    assert compute_coverage(outputs, truth, LEVELS) >= compute_coverage(raw, truth, LEVELS)


def test_an_extreme_quantile_needs_many_samples() -> None:
    require_calibration_samples(48, (0.05, 0.95))
    with pytest.raises(PredictionsInvalid, match=r"quantile 0\.05 .* 48 .* 47"):
        require_calibration_samples(47, (0.05, 0.95))
