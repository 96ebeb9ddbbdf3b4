"""Population-based training: which members are copied, and how their settings are varied."""

from __future__ import annotations

from collections.abc import Callable
from math import exp, log10
from random import Random
from statistics import median
from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Float, Int, Space
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment
from ripieno.orchestrator.search.methods.searchers.population_based_training import Pbt, perturb_config
from ripieno.testing.search_spaces import TRAINING, spaces
from ripieno.testing.simulated_search import SimulatedSearch, copy_searcher, score_bowl

seeds = st.integers(0, 2**32)

NUMBERS, NO_FAULTS = read_space(
    {"lr": {"log": [0.001, 1.0]}, "batch": {"int": [1, 512]}, "size": {"choice": [1, 2, 4, 8]}}
)


@given(space=spaces, seed=seeds, resample=st.floats(0, 1))
def test_a_perturbed_config_is_in_the_space(space: Space, seed: int, resample: float) -> None:
    random = Random(seed)
    assert perturb_config(space, space.sample(random), resample, random) in space


@given(seed=seeds)
def test_perturbation_scales_numbers_and_moves_choices_to_a_neighbor(seed: int) -> None:
    random = Random(seed)
    config: Config = {"lr": 0.1, "batch": 100, "size": 2}
    moved = perturb_config(NUMBERS, config, 0.0, random)
    assert moved["lr"] == pytest.approx(0.08) or moved["lr"] == pytest.approx(0.12)
    assert moved["batch"] in (80, 120)
    assert moved["size"] in (1, 4)
    ends = perturb_config(NUMBERS, {"lr": 1.0, "batch": 512, "size": 8}, 0.0, random)
    assert ends["lr"] in (0.8, 1.0)
    assert ends["batch"] in (410, 512)
    assert ends["size"] in (4, 8)


@given(value=st.integers(1, 6), low=st.integers(0, 1), seed=seeds)
def test_a_small_integer_is_neither_stuck_nor_truncated(value: int, low: int, seed: int) -> None:
    space = read_space({"n": {"int": [low, 100]}})[0]
    moved = {perturb_config(space, {"n": value}, 0.0, Random(seed + i))["n"] for i in range(20)}
    assert moved == {max(value - 1, low), value + 1}


def test_resampling_draws_from_the_whole_range() -> None:
    random = Random(0)
    drawn = [perturb_config(NUMBERS, {"lr": 0.001, "batch": 1, "size": 1}, 1.0, random) for _ in range(200)]
    assert {config["size"] for config in drawn} == {1, 2, 4, 8}
    assert max(float(str(config["lr"])) for config in drawn) > 0.5


def test_a_perturbed_choice_gets_its_conditional_parameters() -> None:
    config = {
        "model.width": 16,
        "optimizer.lr": 0.1,
        "batch_size": 64,
        "optimizer.name": "sgd",
        "optimizer.momentum": 0.5,
    }
    moved = [perturb_config(TRAINING, config, 0.0, Random(seed)) for seed in range(20)]
    assert any("optimizer.weight_decay" in other for other in moved)
    assert all(other in TRAINING for other in moved)


def population(size: int, quantile: float = 0.25) -> Pbt:
    return Pbt(Scope(NUMBERS, 5, size, 4.0), 1.0, quantile)


def turn(searcher: Pbt) -> list[Segment]:
    """Run one segment of every member, starting all before any ends."""
    return [segment for segment in iter(searcher.next, None) if segment is not None]


def test_the_worst_quarter_takes_over_weights_and_settings_of_the_best_quarter() -> None:
    searcher = population(8)
    first = turn(searcher)
    assert [(segment.trial, segment.source, segment.end) for segment in first] == [(n, None, 1.0) for n in range(8)]
    for segment in first:
        searcher.told(segment.trial, float(segment.trial))
    second = {segment.trial: segment for segment in turn(searcher)}
    for trial in range(2, 8):
        assert second[trial].source == Checkpoint(trial, 1.0)
        assert second[trial].config == first[trial].config
    for trial in (0, 1):
        source = second[trial].source
        assert source in (Checkpoint(6, 1.0), Checkpoint(7, 1.0))
        assert source is not None
        donor = first[source.trial].config
        lr, donor_lr = second[trial].config["lr"], donor["lr"]
        assert isinstance(lr, float)
        assert isinstance(donor_lr, float)
        assert 0.001 <= lr <= 1.0
        assert second[trial].config != first[trial].config
    assert {segment.end for segment in second.values()} == {2.0}


def test_with_quantile_zero_no_member_is_replaced() -> None:
    play = SimulatedSearch(population(8, 0.0), score_bowl, Random(0)).run()
    assert all(segment.source is None or segment.source.trial == segment.trial for segment in play.started)
    assert len(play.started) == 8 * 4


@given(size=st.integers(1, 12), seed=seeds, slots=st.integers(1, 12))
def test_every_member_trains_to_the_end_and_top_members_are_not_replaced(size: int, seed: int, slots: int) -> None:
    class Watched(SimulatedSearch):
        def check(self, segment: Segment) -> None:
            super().check(segment)
            if segment.source is None:
                return
            latest = {place.trial: value for place, value in self.scores.items()}  # each trial's latest score
            below = sum(value < latest[segment.trial] for value in latest.values())
            if below >= len(latest) // 2:
                assert segment.source.trial == segment.trial

    play = Watched(population(size), score_bowl, Random(seed), slots).run()
    ends = {segment.trial: segment.end for segment in play.started}
    assert ends == dict.fromkeys(range(size), 4.0)


def test_a_diverged_member_copies_a_healthy_one_or_restarts() -> None:
    searcher = population(4, 0.0)
    for segment in turn(searcher):
        searcher.told(segment.trial, 1.0 if segment.trial == 2 else WORST)
    assert {segment.source for segment in turn(searcher)} == {Checkpoint(2, 1.0)}
    searcher = population(3)
    for segment in turn(searcher):
        searcher.told(segment.trial, WORST)
    again = turn(searcher)
    assert [(segment.source, segment.end) for segment in again] == [(None, 2.0)] * 3


def test_a_member_that_copies_one_with_fewer_epochs_trains_the_difference() -> None:
    searcher = population(4)
    segments = turn(searcher)
    for value, segment in enumerate(segments[:3]):
        searcher.told(segment.trial, float(value))
    for segment in turn(searcher)[:1]:
        assert segment.trial == 0
        searcher.told(0, -1.0)
    searcher.told(3, 9.0)
    segment = next(segment for segment in turn(searcher) if segment.trial == 0)
    assert segment.source == Checkpoint(3, 1.0)
    assert segment.end == 3.0


def test_a_member_whose_segments_always_fail_is_given_up() -> None:
    play = SimulatedSearch(population(4), score_bowl, Random(0), fail=1.0).run()
    assert len(play.started) == 4 * 3


def falling(rate: float, epoch: float) -> float:
    """Return an epoch's gain when the best rate falls from 0.1 to 0.001 over twelve epochs."""
    return 1 - abs(log10(rate) + 1 + 2 * epoch / 12)


def sigmoid(action: float, epoch: float) -> float:
    """The reward of the benchmark Sigmoid for dynamic configuration (DACBench, arXiv:2105.08541): 10 steps, slope 1."""
    return 1 - abs(1 / (1 + exp(4.5 - epoch)) - action)


def best_of_one_after_another(searcher: Pbt, gain: Callable[[float, float], float]) -> float:
    """The most that any member gains in all; of one setting, at each epoch."""
    scores: dict[Checkpoint, float] = {}
    while (segment := searcher.next()) is not None:
        (setting,) = segment.config.values()
        gained = (segment.end - segment.start) * gain(float(str(setting)), segment.start)
        score = (scores[segment.source] if segment.source else 0.0) + gained
        scores[Checkpoint(segment.trial, segment.end)] = score
        searcher.told(segment.trial, score)
    return max(scores.values())


@pytest.mark.slow
def test_pb2_settings_beat_random_perturbation() -> None:
    space, _ = read_space({"lr": {"log": [1e-5, 1.0]}})

    def median_best(explore: Literal["perturb", "gp"]) -> float:
        searchers = (Pbt(Scope(space, seed, 6, 12.0), 1.0, explore=explore) for seed in range(5))
        return median(best_of_one_after_another(searcher, falling) for searcher in searchers)

    assert median_best("gp") > median_best("perturb") + 1


@pytest.mark.parametrize("explore", ["perturb", "gp"])
@pytest.mark.slow
def test_settings_that_change_in_mid_training_beat_every_constant_one(explore: Literal["perturb", "gp"]) -> None:
    space, _ = read_space({"action": {"float": [0, 1]}})
    searchers = (Pbt(Scope(space, seed, 10, 10.0), 1.0, explore=explore) for seed in range(3))
    found = median(best_of_one_after_another(searcher, sigmoid) for searcher in searchers)
    assert found > 1 + max(sum(sigmoid(action / 100, epoch) for epoch in range(10)) for action in range(101))


def test_pb2_settings_are_in_the_space_and_determined_by_its_state() -> None:
    def make() -> Pbt:
        return Pbt(Scope(NUMBERS, 0, 6, 4.0), 1.0, explore="gp")

    play = SimulatedSearch(make(), score_bowl, Random(0), diverge=0.1)
    for _ in range(16):
        play.step()
    again = copy_searcher(play.searcher, make)
    while (segment := play.searcher.next()) is not None:
        assert segment.config in NUMBERS
        assert again.next() == segment


def test_each_range_type_has_its_own_perturbation() -> None:
    assert not NO_FAULTS
    kinds = [type(parameter.domain) for parameter in NUMBERS.parameters]
    assert kinds == [Float, Int, Choice]
