"""The monotone table T(h, k) of arrival times."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from sklearn.isotonic import IsotonicRegression

from ripieno.orchestrator.engine.core.messages import Arrivals
from ripieno.orchestrator.train.backup_workers.arrival_time_estimation import (
    fit_monotone,
    fit_order_table,
    parse_rank_times,
)

sides = st.integers(1, 6)


@st.composite
def tables(draw: st.DrawFn) -> tuple[np.ndarray, np.ndarray]:
    side = draw(sides)
    value = draw(hnp.arrays(np.float64, (side, side), elements=st.floats(0, 10)))
    return value, draw(hnp.arrays(np.float64, (side, side), elements=st.sampled_from([1e-3, 1.0, 2.0, 50.0])))


@given(tables())
def test_the_table_is_nondecreasing_in_k_and_nonincreasing_in_h(table: tuple[np.ndarray, np.ndarray]) -> None:
    fitted = fit_monotone(*table)
    assert (np.diff(fitted, axis=1) >= 0).all()
    assert (np.diff(fitted, axis=0) <= 0).all()


@given(tables(), tables())
def test_a_monotone_table_is_unchanged(one: tuple[np.ndarray, np.ndarray], two: tuple[np.ndarray, np.ndarray]) -> None:
    fitted = fit_monotone(*one)
    assert fit_monotone(fitted, one[1]) == pytest.approx(fitted)


@given(tables(), st.integers(0, 2**32))
@example((np.array([[4.0, 4, 4], [4, 4, 0], [4, 4, 4]]), np.array([[50.0, 50, 50], [50, 1e-3, 50], [50, 50, 1e-3]])), 1)
def test_the_fit_is_the_nearest_monotone_table(table: tuple[np.ndarray, np.ndarray], seed: int) -> None:
    """The projection's own inequality, at monotone tables close by and far off."""
    value, weight = table
    weight = np.maximum(weight, 1.0)
    fitted = fit_monotone(value, weight)
    random = np.random.default_rng(seed)
    distance = (weight * (value - fitted) ** 2).sum()
    for size in (0.1, 1.0, 10.0):
        other = fit_monotone(fitted + size * random.normal(size=fitted.shape), weight)
        assert (weight * (value - other) ** 2).sum() >= distance * (1 - 1e-2) - 1e-6


@given(st.lists(st.tuples(st.floats(0, 10), st.sampled_from([1e-3, 1.0, 50.0])), min_size=1, max_size=20))
def test_a_single_row_is_an_isotonic_regression(cells: list[tuple[float, float]]) -> None:
    """With equal rows, the second monotonicity constraint is inactive."""
    value, weight = (np.tile(column, (len(cells), 1)) for column in np.array(cells).T)
    expected = IsotonicRegression().fit_transform(np.arange(len(cells)), value[0], sample_weight=weight[0])
    assert fit_monotone(value, weight)[0] == pytest.approx(expected, abs=1e-6)


def test_the_projection_is_closer_than_uncorrected_alternation() -> None:
    value = np.random.default_rng(0).random((6, 6))
    plain = value.copy()
    for _ in range(20):
        plain = np.array([IsotonicRegression().fit_transform(np.arange(6), row) for row in plain])
        plain = np.array([IsotonicRegression(increasing=False).fit_transform(np.arange(6), row) for row in plain.T]).T
    fitted = fit_monotone(value, np.ones((6, 6)))
    assert ((value - fitted) ** 2).sum() < ((value - plain) ** 2).sum() - 1e-3


def test_observed_rounds_give_their_means() -> None:
    rounds = [Arrivals(2, [1.0, 2.0]), Arrivals(2, [3.0, 4.0])]
    table = fit_order_table(rounds, 2, current=2, by_rank={})
    assert table is not None
    assert table.after(2).seconds == pytest.approx((2.0, 3.0))


def test_an_untried_k_copies_the_last_observed_one_and_an_expired_one_keeps_its_estimate() -> None:
    rounds = [Arrivals(2, [1.0, 2.0])] * 3
    fresh = fit_order_table(rounds, 4, current=2, by_rank={})
    knowing = fit_order_table(rounds, 4, current=2, by_rank={1: 9.0, 4: 8.0})
    assert fresh is not None
    assert knowing is not None
    assert fresh.get_diagonal().seconds == pytest.approx((1.0, 2.0, 2.0, 2.0), abs=1e-2)
    assert knowing.get_diagonal().seconds == pytest.approx((1.0, 2.0, 5.0, 8.0), abs=1e-2)
    assert parse_rank_times(knowing.memory()) == pytest.approx({1: 1.0, 2: 2.0, 3: 5.0, 4: 8.0})


def test_without_observations_there_is_no_table() -> None:
    assert fit_order_table([], 4, current=4, by_rank={}) is None
    assert fit_order_table([Arrivals(0, [])], 4, current=4, by_rank=parse_rank_times(None)) is None


def test_many_workers_give_a_24_by_24_table_that_includes_the_step() -> None:
    offsets = [1.0] * 75 + [5.0] * 25
    table = fit_order_table([Arrivals(100, offsets)] * 3, 100, current=100, by_rank={})
    assert table is not None
    assert table.seconds.shape == (len(table.ks), len(table.ks))
    assert len(table.ks) <= 24
    assert table.get_diagonal().maximize_throughput() == 75
