"""Selection of the k-th largest delta, for any element order."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ripieno.trainers.merging.task_vector_sparsification import SAMPLE, find_magnitudes_at_ranks

ORDERS = {
    "at random": lambda draw: torch.randn(3 * SAMPLE + 7, generator=draw),
    "few sizes": lambda draw: torch.randint(4, (3 * SAMPLE,), generator=draw),
    "the sample sees zeros only": lambda draw: torch.arange(3 * SAMPLE) % 3 * torch.rand(3 * SAMPLE, generator=draw),
}


@pytest.mark.parametrize("order", ORDERS)
@given(seed=st.integers(0, 2**32), shares=st.lists(st.floats(0, 1), min_size=1, max_size=2))
def test_the_kth_largest_magnitude_matches_sorting(order: str, seed: int, shares: list[float]) -> None:
    change = ORDERS[order](torch.Generator().manual_seed(seed)).double()
    ranks = [1 + int(share * (len(change) - 1)) for share in shares]
    expected = np.sort(change.abs().numpy())[::-1]
    found = find_magnitudes_at_ranks(torch.zeros_like(change), change, *ranks)
    assert found == [expected[rank - 1] for rank in ranks]
