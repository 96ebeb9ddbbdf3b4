"""Quantiles of a metric over clients."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.federate.strategy.settings_and_metrics import compute_client_quantiles

losses = st.lists(st.floats(0, 1e6), min_size=10, max_size=60)


@given(losses)
def test_the_worst_decile_follows_the_metrics_direction(values: list[float]) -> None:
    of_losses, of_gains = (
        compute_client_quantiles("loss", values),
        compute_client_quantiles("own_accuracy", [-value for value in values]),
    )
    assert min(values) <= of_losses["loss_q10"] <= of_losses["loss_q50"] <= of_losses["loss_q90"] <= max(values)
    assert of_losses["loss_worst"] == pytest.approx(-of_gains["own_accuracy_worst"])
    assert sum(value > of_losses["loss_worst"] * (1 + 1e-9) for value in values) <= len(values) // 10


def test_the_worst_decile_of_a_hundred_clients_is_the_mean_of_ten() -> None:
    assert compute_client_quantiles("loss", [float(loss) for loss in range(100)]) == {
        "loss_q10": pytest.approx(9.9),
        "loss_q50": 49.5,
        "loss_q90": pytest.approx(89.1),
        "loss_worst": 94.5,
    }


def test_no_worst_decile_without_a_direction_and_no_quantiles_for_few_clients() -> None:
    assert compute_client_quantiles("own_entropy_of_something", [1.0] * 10).keys() == {
        f"own_entropy_of_something_q{at}" for at in (10, 50, 90)
    }
    assert compute_client_quantiles("loss", [1.0] * 9) == {}
