"""Grouping of simulated clients."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.federate.strategy.synchronous_rounds import split_into_groups


@given(st.lists(st.text(max_size=3), max_size=50), st.integers(1, 60))
def test_groups_are_ordered_minimal_in_number_and_balanced(clients: list[str], most: int) -> None:
    found = [*split_into_groups(clients, most)]
    assert [client for group in found for client in group] == clients
    assert len(found) == -(-len(clients) // most)
    sizes = {len(group) for group in found}
    assert not sizes or (1 <= min(sizes) <= max(sizes) <= min(most, min(sizes) + 1))
