"""The grid of k above 64 workers."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.train.backup_workers.round_time_estimates import choose_k_grid


@given(
    st.integers(1, 20_000),
    st.integers(-5, 30_000),
    st.lists(st.floats(0, 1e300), min_size=1, max_size=256),
    st.integers(12, 64),
)
def test_the_grid_is_short_and_increasing_and_has_n_and_the_current_k(
    n: int, current: int, levels: list[float], limit: int
) -> None:
    ks = choose_k_grid(n, current=current, levels=np.array(levels), limit=limit)
    assert list(ks) == sorted(set(ks))
    assert len(ks) <= limit
    assert 1 <= ks[0] <= ks[-1] == n
    assert min(max(current, 1), n) in ks


@pytest.mark.parametrize("n", [65, 100, 256, 1_000, 10_000])
def test_the_grid_has_the_largest_k_that_excludes_the_slow_quarter(n: int) -> None:
    m = min(n, 256)
    fast = 3 * m // 4
    ks = choose_k_grid(n, current=1, levels=np.r_[np.ones(fast), np.full(m - fast, 5.0)], limit=16)
    assert fast * n // m in ks
    assert -(-(fast * n // m) * m // n) == fast
