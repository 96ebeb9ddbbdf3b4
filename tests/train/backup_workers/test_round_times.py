"""`RoundTimes`, the round duration T(k) by quorum size."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.train.backup_workers.round_time_estimates import RoundTimes

any_times = st.lists(st.floats(0, 1e300), min_size=1, max_size=20).map(
    lambda seconds: RoundTimes.from_estimates(range(1, len(seconds) + 1), seconds)
)


@given(any_times)
def test_round_times_are_positive_and_nondecreasing(times: RoundTimes) -> None:
    assert list(times.seconds) == sorted(times.seconds)
    assert times.seconds[0] > 0


@given(any_times, st.integers(1, 50))
def test_rescaling_changes_the_number_of_workers(times: RoundTimes, n: int) -> None:
    scaled = times.rescale_to(n)
    assert scaled.n == n
    assert list(scaled.ks) == sorted(set(scaled.ks))
    assert scaled.ks[0] >= 1
    assert list(scaled.seconds) == sorted(scaled.seconds)
    assert times.rescale_to(times.n) == times


def test_a_k_between_estimates_uses_the_next_larger_one() -> None:
    times = RoundTimes.from_estimates((2, 5, 8), (1.0, 2.0, 3.0))
    assert [times.at(k) for k in (1, 2, 3, 8, 9)] == [1.0, 1.0, 2.0, 3.0, 3.0]


def test_rounds_that_take_no_time_wait_for_all() -> None:
    assert RoundTimes.from_estimates((1, 2, 3), (0.0, 0.0, 0.0)).maximize_throughput() == 3


def test_the_larger_k_wins_a_tie_in_rate() -> None:
    assert RoundTimes.from_estimates((1, 2, 3), (1.0, 2.0, 4.0)).maximize_throughput() == 2
