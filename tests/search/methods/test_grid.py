"""Grid search tries each point once, or a well-spread subset."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.methods.searchers.grid import Grid
from ripieno.testing.search_spaces import spaces
from ripieno.testing.simulated_search import SimulatedSearch, score_bowl

SPACE, NO_FAULTS = read_space(
    {
        "optimizer.lr": {"log": [0.001, 0.1]},
        "model.depth": {"int": [1, 2]},
        "optimizer.name": {"choice": {"sgd": {"optimizer.momentum": {"float": [0.0, 0.8]}}, "adam": {}}},
    }
)


def configs(space: Space, trials: int, seed: int = 0, values: int = 3) -> list[str]:
    play = SimulatedSearch(Grid(Scope(space, seed, trials, 1.0), values), lambda config, epochs: 0.0, Random(0)).run()
    return [repr(segment.config) for segment in play.started]


def test_the_grid_is_a_full_product_with_conditional_parameters_under_their_option() -> None:
    found = configs(SPACE, 1000)
    assert len(found) == len(set(found)) == 3 * 2 * (3 + 1)
    play = SimulatedSearch(Grid(Scope(SPACE, 0, 1000, 1.0)), score_bowl, Random(0)).run()
    assert {round(float(str(segment.config["optimizer.lr"])), 6) for segment in play.started} == {0.001, 0.01, 0.1}


@given(spaces, st.integers(1, 30), st.integers(0, 1000), st.integers(1, 4))
def test_no_combination_repeats_in_any_space(space: Space, trials: int, seed: int, values: int) -> None:
    found = configs(space, trials, seed, values)
    assert len(found) == len(set(found))
