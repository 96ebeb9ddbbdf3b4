"""DP-FedAvg: clipping, noise and privacy accounting."""

from __future__ import annotations

from math import log, sqrt

import pytest
import torch
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant

from ripieno.trainers import Tensors
from ripieno.trainers.aggregation import Update
from ripieno.trainers.aggregation.dp_fedavg import Privacy, compute_private_mean
from ripieno.trainers.training.privacy_accounting import compute_epsilon, find_noise_multiplier
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent

BASE = {PARAMETERS: torch.ones(200_000)}


def sent(*lengths: float) -> list[Update]:
    """Updates of these norms, each along its own axis."""
    updates = []
    for number, length in enumerate(lengths):
        moved = BASE[PARAMETERS].clone()
        moved[number] += length
        updates.append(Update(number, str(number), 10.0**number, {PARAMETERS: moved}, BASE))
    return updates


def test_without_noise_the_result_is_the_clipped_sum_over_the_expected_count() -> None:
    combined = compute_private_mean(
        BASE, sent(0.5, 1.0, 30.0), Privacy(clip_norm=1.0, noise_multiplier=0.0, expected=4)
    )
    assert (combined.weights[PARAMETERS] - 1)[:4].tolist() == pytest.approx([0.125, 0.25, 0.25, 0.0])
    assert combined.metrics == {"clipped": pytest.approx(1 / 3)}


def test_the_noise_has_the_requested_deviation_and_never_repeats() -> None:
    privacy = Privacy(clip_norm=1.5, noise_multiplier=1.1, expected=20)
    one, other = (compute_private_mean(BASE, sent(0.0), privacy).weights[PARAMETERS] - 1 for _ in range(2))
    assert float(one.std()) == pytest.approx(0.0825, rel=0.02)
    assert abs(float(one.mean())) < 0.001
    assert abs(float(torch.corrcoef(torch.stack([one, other]))[0, 1])) < 0.02


@pytest.mark.slow
def test_adaptive_clipping_converges_to_the_norm_quantile() -> None:
    privacy = Privacy(clip_norm=0.1, noise_multiplier=0.0, expected=101, quantile=0.5)
    updates = [
        Update(number, str(number), 1.0, {PARAMETERS: torch.tensor([1 + number / 100])}, {PARAMETERS: torch.zeros(1)})
        for number in range(101)
    ]
    state: Tensors = {}
    for _ in range(400):
        combined = compute_private_mean({PARAMETERS: torch.zeros(1)}, updates, privacy, state)
        state = combined.state
    assert combined.metrics["clip_norm"] == pytest.approx(1.5, abs=0.02)


def test_update_and_count_noise_compose_to_the_noise_multiplier() -> None:
    privacy = Privacy(clip_norm=1.0, noise_multiplier=1.0, expected=100, quantile=0.5)
    assert privacy.update_noise_multiplier > 1.0
    assert privacy.update_noise_multiplier**-2 + (2 * privacy.count_deviation) ** -2 == pytest.approx(1.0)


@pytest.mark.parametrize(("rounds", "noise"), [(1, 2.0), (100, 5.0)])
def test_with_all_clients_in_each_round_epsilon_is_that_of_the_gaussian_mechanism(rounds: int, noise: float) -> None:
    """Rényi's bound in closed form; the accountant's conversion is slightly tighter."""
    delta, cost = 1e-5, rounds / (2 * noise**2)
    bound = cost + 2 * sqrt(cost * log(1 / delta))
    assert 0.8 * bound < compute_epsilon(1.0, rounds, noise, delta) <= bound


@pytest.mark.parametrize(
    ("part", "times", "noise"), [(0.01, 1000, 1.0), (0.1, 100, 1.5), (1.0, 20, 5.0)], ids=["rare", "some", "all"]
)
@pytest.mark.slow
def test_epsilon_is_slightly_above_that_of_privacy_loss_distributions(part: float, times: int, noise: float) -> None:
    """The oracle is a different, tighter accountant."""
    accountant = PLDAccountant()
    accountant.compose(PoissonSampledDpEvent(part, GaussianDpEvent(noise)), times)
    assert 1 <= compute_epsilon(part, times, noise, 1e-5) / accountant.get_epsilon(1e-5) < 1.25


@pytest.mark.slow
def test_prior_privacy_loss_composes_with_the_current_one() -> None:
    before = (PrivacyEvent(0.1, 20, 1.0), PrivacyEvent(0.1, 10, 1.0))
    assert compute_epsilon(0.1, 20, 1.0, 1e-5, before) == pytest.approx(compute_epsilon(0.1, 50, 1.0, 1e-5))
    assert compute_epsilon(0.1, 20, 1.0, 1e-5, (PrivacyEvent(0.1, 1, 0.0),)) == float("inf")
    enough = find_noise_multiplier(0.1, 20, 5.0, 1e-5, before)
    assert compute_epsilon(0.1, 20, enough, 1e-5, before) <= 5.0 < compute_epsilon(0.1, 20, enough - 0.01, 1e-5, before)


def test_the_noise_multiplier_found_is_just_enough() -> None:
    enough = find_noise_multiplier(0.1, 50, 2.0, 1e-5)
    assert compute_epsilon(0.1, 50, enough, 1e-5) <= 2.0 < compute_epsilon(0.1, 50, enough - 0.01, 1e-5)


def test_epsilon_falls_with_the_sampling_rate_and_is_infinite_without_noise() -> None:
    assert (
        compute_epsilon(0.01, 50, 1.0, 1e-5) < compute_epsilon(0.1, 50, 1.0, 1e-5) < compute_epsilon(1.0, 50, 1.0, 1e-5)
    )
    assert compute_epsilon(0.1, 50, 0.0, 1e-5) == float("inf")
