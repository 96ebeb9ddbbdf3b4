"""Rank agreement between a policy and retraining."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.search.autohas.autohas_policy_report import compute_rank_agreement


@given(st.permutations(range(7)))
def test_agreement_is_concordant_minus_discordant_pairs(order: list[int]) -> None:
    same = [one < other for one, other in combinations(order, 2)]
    assert compute_rank_agreement(order) == pytest.approx(2 * sum(same) / len(same) - 1)
