"""The mapping between configurations and the unit cube."""

from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Config, Float, Int, Parameter, Space
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.methods.unit_cube_encoding import count_dimensions, decode_point, encode_config
from ripieno.testing.search_spaces import spaces
from ripieno.testing.simulated_search import SimulatedSearch


@given(space=spaces, random=st.randoms())
def test_a_configuration_round_trips_through_the_unit_cube(space: Space, random: Random) -> None:
    config = space.sample(random)
    point = encode_config(space.parameters, config)
    assert len(point) == count_dimensions(space.parameters)
    assert all(0 <= place <= 1 for place in point)
    assert decode_point(space.parameters, point) == {
        name: pytest.approx(value, rel=1e-9) if isinstance(value, float) else value for name, value in config.items()
    }


@pytest.mark.parametrize("slots", [1, 4])
def test_cma_es_finds_the_minimum_of_a_narrow_valley(slots: int) -> None:
    """Rosenbrock's, in four dimensions, where even draws stay above 10."""
    space = Space(tuple(Parameter(f"x{number}", Float(-5.0, 10.0)) for number in range(4)))

    def valley(config: Config, epochs: float) -> float:
        x = [float(str(value)) for value in config.values()]
        return -sum(100 * (b - a * a) ** 2 + (1 - a) ** 2 for a, b in pairwise(x))

    play = SimulatedSearch(SEARCHERS["cma_es"](Scope(space, 0, 500, 1.0)), valley, Random(0), slots=slots).run()
    assert -max(play.scores.values()) < 3


@pytest.mark.filterwarnings("error")
def test_cma_es_restarts_elsewhere_after_converging() -> None:
    """Nearby points were already tried, and distant ones would otherwise make its state overflow."""
    space = Space((Parameter("x", Float(0.0, 1.0)), Parameter("n", Int(1, 4))))

    def hill(config: Config, epochs: float) -> float:
        return -((float(str(config["x"])) - 0.3) ** 2)

    play = SimulatedSearch(SEARCHERS["cma_es"](Scope(space, 0, 800, 1.0)), hill, Random(0), slots=1).run()
    found = [play.scores[checkpoint] for checkpoint in sorted(play.scores)]
    assert max(found[:300]) > -1e-12
    assert min(found[300:]) < -0.1
