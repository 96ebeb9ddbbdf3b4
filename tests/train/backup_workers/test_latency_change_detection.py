"""Change-point detection in round trips."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from ripieno.orchestrator.train.backup_workers.round_time_monte_carlo import count_since_change

any_durations = st.lists(
    st.lists(st.one_of(st.just(0.0), st.floats(1e-6, 1e6)), max_size=40).map(np.array), min_size=1, max_size=6
)


def drawn(spread: float, trips: int, factor: float = 1.0, seed: int = 0, workers: int = 16) -> NDArray[np.float64]:
    """Shape [workers, trips], (1 - spread) + spread·Exp(1), times factor."""
    random = np.random.default_rng(seed)
    return factor * ((1 - spread) + spread * random.exponential(size=(workers, trips)))


@given(any_durations)
def test_between_one_and_all_observations_are_kept(durations: list[NDArray[np.float64]]) -> None:
    counts = count_since_change(durations)
    for own, count in zip(durations, counts, strict=True):
        assert min(own.size, 1) <= count <= own.size


@given(any_durations, st.integers(-20, 20))
def test_detection_is_invariant_to_the_time_unit(durations: list[NDArray[np.float64]], exponent: int) -> None:
    scaled = [own * 2.0**exponent for own in durations]
    assert count_since_change(scaled).tolist() == count_since_change(durations).tolist()


@given(st.floats(0.1, 10), st.integers(1, 40))
def test_a_constant_series_has_no_change_point(seconds: float, trips: int) -> None:
    assert count_since_change([np.full(trips, seconds)] * 3).tolist() == [trips] * 3


@pytest.mark.parametrize("factor", [5.0, 0.2], ids=["slower", "faster"])
def test_one_round_trip_reveals_a_change_at_low_variance(factor: float) -> None:
    durations = np.hstack([drawn(0.1, 30), drawn(0.1, 1, factor, seed=1)])
    assert count_since_change(list(durations)).tolist() == [1] * 16


def test_several_round_trips_reveal_a_change_at_high_variance() -> None:
    durations = np.hstack([drawn(0.7, 30), drawn(0.7, 10, 5.0, seed=1)])
    counts = count_since_change(list(durations))
    assert np.median(counts) == pytest.approx(10, abs=1)


def test_the_most_recent_change_point_is_used() -> None:
    durations = np.hstack([drawn(0.2, 15), drawn(0.2, 10, 5.0, seed=1), drawn(0.2, 5, seed=2)])
    assert np.median(count_since_change(list(durations))) == 5


@pytest.mark.parametrize("spread", [0.0, 0.2, 0.7])
def test_a_stationary_series_is_kept_almost_entirely(spread: float) -> None:
    """Over 160 windows."""
    counts = np.concatenate([count_since_change(list(drawn(spread, 40, seed=seed))) for seed in range(10)])
    assert (counts == 40).mean() >= 0.9


def test_one_outlier_is_discounted_by_the_next_observation() -> None:
    late = np.append(drawn(0.2, 30, workers=1)[0], [4.0, 1.0])
    assert count_since_change([late, *drawn(0.2, 32)]).tolist()[0] == 32
