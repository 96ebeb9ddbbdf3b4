"""Client sampling: counts, availability and probabilities."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.federate.strategy.client_sampling import (
    ClientPopulation,
    ClientSampling,
    sample_clients,
    sample_next_available,
    select_fastest,
)


@given(st.integers(1, 60), st.integers(1, 60), st.sets(st.integers(0, 59)), st.integers(0, 10**6))
def test_the_requested_number_of_eligible_clients_is_sampled_without_replacement(
    population: int, wanted: int, excluded: set[int], seed: int
) -> None:
    clients = ClientPopulation(population, {str(client) for client in excluded if client < population})
    names = sample_clients(ClientSampling(), clients, wanted, 1, Random(seed))
    assert len(names) == len(set(names)) == min(wanted, population - len(clients.unusable))
    assert set(names) <= {str(client) for client in range(population)} - set(clients.unusable)


@given(st.lists(st.floats(0.05, 1), min_size=1, max_size=6), st.integers(1, 50), st.integers(0, 10**6))
def test_only_available_clients_are_sampled(day: list[float], round_: int, seed: int) -> None:
    draw = ClientSampling(day=day)
    present = {str(client) for client in range(200) if draw.is_available_in(client, round_)}
    names = sample_clients(draw, ClientPopulation(200), 150, round_, Random(seed))
    assert len(names) == min(150, len(present))
    assert set(names) <= present


def test_availability_follows_the_daily_cycle() -> None:
    draw = ClientSampling(day=[0.8, 0.1])
    for round_, part in ((1, 0.8), (2, 0.1), (7, 0.8)):
        present = sum(draw.is_available_in(client, round_) for client in range(4000))
        assert present / 4000 == pytest.approx(part, abs=0.03)


def test_a_trace_sets_availability_and_unlisted_clients_are_always_available() -> None:
    draw = ClientSampling(trace={"0": [(1, 2), (5, 5)], "1": []})
    present = [{client for client in range(3) if draw.is_available_in(client, round_)} for round_ in (1, 2, 3, 5, 6)]
    assert present == [{0, 2}, {0, 2}, {2}, {0, 2}, {2}]


def test_a_round_without_available_clients_waits_for_the_next_one() -> None:
    trace, day = {"0": [[1, 2], [900_000_000, 900_000_001]], "1": [[7, 9]]}, [0.9, 1.0]
    for draw in (ClientSampling(trace=trace), ClientSampling(trace=trace, day=day)):
        sampled = [
            sample_next_available(draw, ClientPopulation(2), 2, round_, Random(0)) for round_ in (4, 10, 900_000_002)
        ]
        assert sampled == [{"1": 1}, {"0": 1}, {}]


def test_clients_are_sampled_in_proportion_to_their_samples() -> None:
    clients = ClientPopulation(4, sizes=[10.0, 20.0, 70.0, 0.0])
    found = Counter(
        name
        for seed in range(4000)
        for name in sample_clients(ClientSampling(by_samples=True), clients, 1, 1, Random(seed))
    )
    assert [found[str(client)] / 4000 for client in range(4)] == pytest.approx([0.1, 0.2, 0.7, 0.0], abs=0.03)


def test_the_sampled_clients_that_are_fastest_for_their_data_participate() -> None:
    draw, clients = ClientSampling(speeds=[1.0, 0.1]), ClientPopulation(6, sizes=[30.0, 2.0, 10.0, 5.0, 20.0, 1.0])
    assert select_fastest(draw, clients, ["0", "1", "2", "3", "5"], 3) == ["1", "2", "5"]  # in 30, 20, 10, 50 and 10
    assert select_fastest(ClientSampling(), clients, ["4", "0"], 1) == ["4", "0"]


def test_client_dropout_matches_its_rate_and_leaves_at_least_one() -> None:
    counts = [
        len(sample_clients(ClientSampling(dropout=0.3), ClientPopulation(1000), 100, 1, Random(seed)))
        for seed in range(40)
    ]
    assert sum(counts) / 4000 == pytest.approx(0.7, abs=0.03)
    assert sample_clients(ClientSampling(dropout=0.999999), ClientPopulation(5), 3, 1, Random(0))
