"""The AutoHAS policy as a sampler depends only on the ranks of the results."""

from __future__ import annotations

from math import exp
from random import Random
from statistics import median

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.engine.spaces.space_discretization import discretize, find_active_decisions
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.autohas_policy import INACTIVE
from ripieno.orchestrator.search.methods.samplers import BINS, discretize_config, sample_from_policy
from ripieno.orchestrator.search.methods.searcher_interface import TrialRecord
from ripieno.testing.search_spaces import TRAINING, spaces

tenths = st.integers(-30, 30).map(lambda tenth: tenth / 10)  # so far apart that their exponentials differ
scores = st.lists(st.one_of(st.none(), st.just(WORST), tenths), min_size=1, max_size=30)


@given(space=spaces, seed=st.integers(0, 1000))
def test_every_configuration_maps_to_one_bin_per_active_parameter(space: Space, seed: int) -> None:
    decisions, config = discretize(space, BINS), space.sample(Random(seed))
    cell = discretize_config(space, decisions, config)
    assert [part != INACTIVE for part in cell] == list(find_active_decisions(decisions, cell))
    assert all(part < len(decision.options) for part, decision in zip(cell, decisions, strict=True))


@given(space=spaces, scores=scores, seed=st.integers(0, 1000))
def test_samples_are_in_the_space_and_depend_only_on_score_ranks(
    space: Space, scores: list[float | None], seed: int
) -> None:
    configs = [space.sample(Random(number)) for number in range(len(scores))]
    bent = [score if score is None or score == WORST else exp(score) for score in scores]
    drawn = sample_from_policy(space, list(map(TrialRecord, configs, scores)), seed)
    assert drawn in space
    assert drawn == sample_from_policy(space, list(map(TrialRecord, configs, bent)), seed)


def test_sampling_concentrates_where_trials_were_good() -> None:
    configs = [TRAINING.sample(Random(number)) for number in range(200)]
    rates = [float(str(config["optimizer.lr"])) for config in configs]
    history = [TrialRecord(config, -rate) for config, rate in zip(configs, rates, strict=True)]
    drawn = [float(str(sample_from_policy(TRAINING, history, seed)["optimizer.lr"])) for seed in range(20)]
    assert median(drawn) < median(rates) / 2
