"""New trials get distinct configurations, and a small space limits their number."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.search.methods.duplicate_trial_avoidance import Configs, Proposals, sample_uniform
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord
from ripieno.testing.search_spaces import TRAINING, spaces
from ripieno.testing.simulated_search import SimulatedSearch, score_bowl

FEW, _ = read_space({"a": {"choice": {"x": {"b": {"int": [1, 3]}}, "y": {}}}, "c": {"choice": [True, 1]}})
MIXED, _ = read_space({"a": {"choice": {"x": {"b": {"float": [0, 1]}}, "y": {}, "z": {}}}})


@pytest.mark.parametrize("method", ["random", "sobol", "tpe", "asha", "hyperband", "successive_halving"])
def test_a_small_space_tries_each_configuration_once_and_ends(method: str) -> None:
    assert FEW.size == 8
    play = SimulatedSearch(SEARCHERS[method](Scope(FEW, 1, 30, 9.0)), lambda config, epochs: epochs, Random(0)).run()
    started = [repr(segment.config) for segment in play.started if segment.source is None]
    assert len(started) == len(set(started)) == 8
    assert play.searcher.finished


@given(space=spaces, seed=st.integers(0, 1000), trials=st.integers(1, 30))
def test_no_configuration_repeats_in_any_space(space: Space, seed: int, trials: int) -> None:
    proposals = Proposals(Scope(space, seed, trials, 1.0), sample_uniform)
    started: Configs = []
    while proposals.next(started) is not None:
        pass
    assert len(started) == min(trials, space.size) == len(set(map(repr, started)))


def test_an_option_without_parameters_is_tried_once_beside_a_continuous_one() -> None:
    play = SimulatedSearch(SEARCHERS["random"](Scope(MIXED, 0, 40, 1.0)), lambda config, epochs: 0.0, Random(0)).run()
    assert sum(segment.config["a"] != "x" for segment in play.started) == 2


@pytest.mark.parametrize("method", ["random", "tpe", "asha", "median"])
def test_a_warm_start_tries_the_earlier_best_configs_first(method: str) -> None:
    scope = Scope(TRAINING, 0, 20, 9.0)
    known = tuple(TrialRecord(scope.config(number + 100), float(number % 7)) for number in range(14))
    play = SimulatedSearch(SEARCHERS[method](replace(scope, known=known)), score_bowl, Random(0), slots=1).run()
    started = [segment.config for segment in play.started if segment.source is None]
    assert started[:3] == [known[6].config, known[13].config, known[5].config]
    assert len({repr(config) for config in started}) == 20


def test_a_model_based_sampler_needs_no_startup_trials_after_a_warm_start() -> None:
    scope = Scope(TRAINING, 0, 9, 1.0)
    known = tuple(TrialRecord(config, score_bowl(config, 1.0)) for config in map(scope.config, range(100, 130)))
    play = SimulatedSearch(SEARCHERS["tpe"](replace(scope, known=known)), score_bowl, Random(0), slots=1).run()
    assert [segment.config for segment in play.started][3:] != [scope.config(trial) for trial in range(3, 9)]
