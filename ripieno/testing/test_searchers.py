"""Contract tests for every registered searcher."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import TypeAlias

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Space
from ripieno.orchestrator.search.methods.searcher_interface import Scope, Searcher
from ripieno.testing.search_spaces import TRAINING, spaces
from ripieno.testing.simulated_search import SimulatedSearch, copy_searcher, dump_state, score_bowl

Make: TypeAlias = Callable[[Scope], Searcher]

seeds = st.integers(0, 2**32)
scopes = st.builds(Scope, st.just(TRAINING), seeds, st.integers(1, 14), st.sampled_from([0.5, 1.0, 9.0]))
rough = {"slots": st.integers(1, 5), "diverge": st.sampled_from([0.0, 0.4]), "fail": st.sampled_from([0.0, 0.3])}


@pytest.fixture(params=sorted(SEARCHERS), scope="module")
def make(request: pytest.FixtureRequest) -> Make:
    searcher: Make = SEARCHERS[request.param]
    return searcher


@pytest.fixture(scope="module")
def whole(make: Make) -> SimulatedSearch:
    """A finished search of 27 trials."""
    return SimulatedSearch(make(Scope(TRAINING, 3, 27, 9.0)), score_bowl, Random(0)).run()


@given(scope=scopes, seed=seeds, **rough)
def test_the_search_ends_in_any_result_order_and_no_trial_runs_twice_at_once(
    make: Make, scope: Scope, seed: int, slots: int, diverge: float, fail: float
) -> None:
    search = SimulatedSearch(make(scope), score_bowl, Random(seed), slots, diverge, fail).run()
    assert search.searcher.finished
    assert search.searcher.next() is None
    assert not list(search.searcher.needed())
    assert len({segment.trial for segment in search.started}) == scope.trials


@given(scope=scopes, seed=seeds, **rough)
def test_budgets_and_trials_stay_within_the_scope(
    make: Make, scope: Scope, seed: int, slots: int, diverge: float, fail: float
) -> None:
    search = SimulatedSearch(make(scope), score_bowl, Random(seed), slots, diverge, fail).run()
    assert all(0 < segment.end <= scope.epochs for segment in search.started)
    assert all(0 <= segment.trial < scope.trials for segment in search.started)


@given(scope=scopes, space=spaces, seed=seeds, diverge=rough["diverge"])
def test_every_config_lies_in_the_space(make: Make, scope: Scope, space: Space, seed: int, diverge: float) -> None:
    search = SimulatedSearch(
        make(replace(scope, space=space)), lambda config, epochs: epochs, Random(seed), 3, diverge
    ).run()
    assert all(segment.config in space for segment in search.started)


@given(scope=scopes, seed=seeds, at=st.integers(0, 30), **rough)
def test_a_restored_searcher_continues_identically(
    make: Make, scope: Scope, seed: int, at: int, slots: int, diverge: float, fail: float
) -> None:
    whole = SimulatedSearch(make(scope), score_bowl, Random(seed), slots, diverge, fail)
    resumed = SimulatedSearch(make(scope), score_bowl, Random(seed), slots, diverge, fail)
    for _ in range(at):
        resumed.step()
    resumed.searcher = copy_searcher(resumed.searcher, lambda: make(scope))
    assert resumed.run().started == whole.run().started
    assert dump_state(resumed.searcher) == dump_state(whole.searcher)


@given(scope=scopes, seed=seeds)
def test_a_searcher_is_not_finished_while_trials_are_running(make: Make, scope: Scope, seed: int) -> None:
    search = SimulatedSearch(make(scope), score_bowl, Random(seed), slots=2)
    while search.step():
        if search.running:
            assert not search.searcher.finished


def test_the_epoch_estimate_is_close_to_the_epochs_trained(whole: SimulatedSearch) -> None:
    trained = sum(segment.end - segment.start for segment in whole.started)
    assert trained == pytest.approx(whole.searcher.epochs, rel=0.5)


@given(scope=scopes)
def test_the_search_ends_if_all_trials_diverge_or_fail(make: Make, scope: Scope) -> None:
    assert SimulatedSearch(make(scope), score_bowl, Random(0), diverge=1.0).run().searcher.finished
    assert SimulatedSearch(make(scope), score_bowl, Random(0), fail=1.0).run().searcher.finished


def test_the_best_trial_is_trained_for_the_whole_budget(whole: SimulatedSearch) -> None:
    best = max(whole.scores, key=lambda checkpoint: whole.scores[checkpoint])
    assert best.epochs == 9.0


def test_no_configuration_is_started_twice(whole: SimulatedSearch) -> None:
    configs = [repr(sorted(segment.config.items())) for segment in whole.started if segment.source is None]
    assert len(configs) == len(set(configs))
