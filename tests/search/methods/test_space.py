"""Search spaces: samples are in range, declarations round-trip, and errors name their key."""

from __future__ import annotations

import json
import re
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Int, Parameter, Space
from ripieno.orchestrator.engine.spaces.space_discretization import (
    build_config,
    cover_options,
    discretize,
    find_active_decisions,
)
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, to_declaration
from ripieno.testing.search_spaces import NO_FAULTS, TRAINING, ranges, spaces

seeds = st.integers(0, 2**32)


@given(space=spaces, seed=seeds)
def test_samples_are_in_the_space_and_equal_seeds_give_equal_samples(space: Space, seed: int) -> None:
    config = space.sample(Random(seed))
    assert config in space
    assert config == space.sample(Random(seed))


@given(space=spaces, seed=seeds)
def test_a_config_with_extra_missing_or_invalid_values_is_not_in_the_space(space: Space, seed: int) -> None:
    config = space.sample(Random(seed))
    assert {**config, "further": 1} not in space
    for parameter in space.active(config):
        assert {name: value for name, value in config.items() if name != parameter.name} not in space
        assert {**config, parameter.name: object()} not in space


@given(space=spaces, seed=seeds)
def test_complete_keeps_the_given_values(space: Space, seed: int) -> None:
    config = space.sample(Random(seed))
    assert space.complete(config, Random(0)) == config
    first = space.parameters[0].name
    assert space.complete({first: config[first]}, Random(seed + 1))[first] == config[first]


@given(space=spaces)
def test_a_declaration_is_read_back_as_the_same_space_also_through_json(space: Space) -> None:
    again, faults = read_space(json.loads(json.dumps(to_declaration(space))))
    assert not faults
    assert again == space


@given(domain=ranges, place=st.floats(0, 1))
def test_every_position_maps_into_the_range_and_the_ends_map_to_its_bounds(domain: Float | Int, place: float) -> None:
    assert domain.at(place) in domain
    assert domain.at(0) == domain.low
    assert domain.at(1) == domain.high


@pytest.mark.parametrize("log", [False, True])
def test_every_integer_of_a_range_is_drawn_including_both_ends(log: bool) -> None:
    random = Random(0)
    assert {Int(1, 5, log).at(random.random()) for _ in range(300)} == {1, 2, 3, 4, 5}


def test_a_log_range_gives_each_decade_the_same_share() -> None:
    random = Random(0)
    small = sum(Float(0.001, 1.0, log=True).at(random.random()) < 0.01 for _ in range(3000))
    assert abs(small / 3000 - 1 / 3) < 0.03


def test_conditional_parameters_exist_only_under_their_option() -> None:
    assert not NO_FAULTS
    configs = [TRAINING.sample(Random(seed)) for seed in range(20)]
    assert {config["optimizer.name"] for config in configs} == {"sgd", "adamw"}
    for config in configs:
        assert ("optimizer.momentum" in config) == (config["optimizer.name"] == "sgd")
        assert ("optimizer.weight_decay" in config) == (config["optimizer.name"] == "adamw")


def test_a_space_of_python_objects_equals_that_from_yaml() -> None:
    space, faults = read_space(
        {
            "lr": Float(0.1, 1.0, log=True),
            "width": Choice.of(16, 32),
            "depth": {"int": [1, 3]},
            "bias": {"choice": [True]},
        }
    )
    assert not faults
    assert to_declaration(space) == {
        "lr": {"log": [0.1, 1.0]},
        "width": {"choice": [16, 32]},
        "depth": {"int": [1, 3]},
        "bias": {"choice": [True]},
    }
    assert {"lr": 0.5, "width": 16, "depth": 2, "bias": True} in space
    assert {"lr": 0.5, "width": 16, "depth": 2, "bias": 1} not in space


@given(space=spaces, n=st.integers(1, 6), seed=seeds)
def test_every_discretized_config_is_in_the_space(space: Space, n: int, seed: int) -> None:
    categories = discretize(space, n)
    random = Random(seed)
    picks = [random.randrange(len(category.options)) for category in categories]
    assert build_config(categories, picks) in space
    assert all(category.parent is None or category.parent < number for number, category in enumerate(categories))
    assert sum(find_active_decisions(categories, picks)) == len(build_config(categories, picks))


@given(space=spaces, n=st.integers(1, 3))
def test_a_covering_set_has_every_option_of_every_active_decision(space: Space, n: int) -> None:
    categories = discretize(space, n)
    tried: dict[int, list[object]] = {}
    for number, config in cover_options(categories):
        assert config in space
        tried.setdefault(number, []).append(config[categories[number].name])
    assert tried == {number: list(category.options) for number, category in enumerate(categories)}


def test_log_ranges_are_discretized_on_a_log_scale() -> None:
    lr, momentum = (
        category.options
        for category in discretize(TRAINING, 4)
        if category.name in ("optimizer.lr", "optimizer.momentum")
    )
    assert lr == pytest.approx((0.001, 0.01, 0.1, 1.0))
    assert momentum == pytest.approx((0.0, 0.33, 0.66, 0.99))


FAULTS = {
    "is empty": {},
    "a: is 3. Allowed: {float: [low, high]}": {"a": 3},
    "a.flot: *did you mean 'float'": {"a": {"flot": [0, 1]}},
    'a.log: is "yes". *log: true': {"a": {"int": [1, 2], "log": "yes"}},
    "a: *one range*2": {"a": {"float": [0, 1], "int": [0, 1]}},
    "a.float: is [1, 0]*float: [0, 1]": {"a": {"float": [1, 0]}},
    "a.float: is [0, Infinity]*two numbers": {"a": {"float": [0, float("inf")]}},
    "a.float: is 3*two numbers": {"a": {"float": 3}},
    "a.log: is [0, 1]*above 0*[0.001, 1]": {"a": {"log": [0, 1]}},
    "a.log: is [-1, 1]*above 0": {"a": {"log": [-1, 1]}},
    "a.int: is [0, 4]*above 0": {"a": {"int": [0, 4], "log": True}},
    "a.int: is [0.5, 1]*integers": {"a": {"int": [0.5, 1]}},
    "a.log: *only*int": {"a": {"float": [0, 1], "log": True}},
    "a.choice: is []*one option": {"a": {"choice": []}},
    "a.choice: is {}*one option": {"a": {"choice": {}}},
    "a.choice: is 3*choice: [a, b, …]": {"a": {"choice": 3}},
    "a.choice.1: is 2*duplicate": {"a": {"choice": [2, 2]}},
    "a.choice.x: is 3*{}": {"a": {"choice": {"x": 3}}},
    "a.choice.1: is 3*{}": {"a": {"choice": [1, {"value": 2, "then": 3}]}},
    "a.choice.0.b.int: is [2, 1]*lower": {"a": {"choice": [{"value": 2, "then": {"b": {"int": [2, 1]}}}]}},
    "a.choice.x.b.float: is [1, 0]*lower": {"a": {"choice": {"x": {"b": {"float": [1, 0]}}}}},
    "a b: *name": {"a b": {"float": [0, 1]}},
    "a.b: *with a*contains": {"a": {"float": [0, 1]}, "a.b": {"int": [0, 1]}},
    "b: *twice": {"a": {"choice": {"x": {"b": {"int": [0, 1]}}}}, "b": {"int": [0, 1]}},
    "a.choice.x.a: *twice": {"a": {"choice": {"x": {"a": {"int": [0, 1]}}}}},
}


@pytest.mark.parametrize("expected", FAULTS)
def test_an_error_names_its_key(expected: str) -> None:
    _, faults = read_space(FAULTS[expected])  # type: ignore[arg-type]
    (message,) = (": ".join(filter(None, (".".join(map(str, fault.keys)), fault.why))) for fault in faults)
    assert re.match(".*".join(map(re.escape, expected.split("*"))), message), message


def test_all_errors_are_reported_together_and_the_rest_is_usable() -> None:
    space, faults = read_space({"a": {"float": [1, 0]}, "b": {"choice": []}, "c": {"int": [1, 2]}})
    assert [fault.keys for fault in faults] == [("a", "float"), ("b", "choice")]
    assert space == Space((Parameter("c", Int(1, 2)),))


def test_one_name_may_appear_under_two_options_of_a_choice() -> None:
    space, faults = read_space({"a": {"choice": {"x": {"lr": {"float": [0, 1]}}, "y": {"lr": {"log": [1e-3, 1e-2]}}}}})
    assert not faults
    assert {"a": "x", "lr": 0.5} in space
    assert {"a": "y", "lr": 0.5} not in space


def test_an_option_that_is_a_number_may_have_parameters_of_its_own() -> None:
    space, faults = read_space({"depth": {"choice": [1, {"value": 2, "then": {"skip": {"choice": [True]}}}]}})
    assert not faults
    assert {"depth": 1} in space
    assert {"depth": 2, "skip": True} in space
    assert {"depth": 2} not in space
    assert read_space(to_declaration(space)) == (space, ())


@pytest.mark.parametrize("domain", [Float(999.9999999999999, 1000.0, log=True), Int(2**60, 2**60 + 1, log=True)])
def test_bounds_with_equal_logarithms_map_to_the_midpoint(domain):
    assert domain.place(domain.low) == 0.5
