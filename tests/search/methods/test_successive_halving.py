"""Successive halving and ASHA: the tables of their papers, and the promotion rule."""

from __future__ import annotations

from bisect import insort
from collections import Counter
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.trial_score import WORST, rank_trials, to_score
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Segment
from ripieno.orchestrator.search.methods.searchers.asha_and_hyperband import Asha, Hyperband
from ripieno.orchestrator.search.methods.searchers.successive_halving import SuccessiveHalving
from ripieno.orchestrator.search.methods.successive_halving_brackets import compute_rung_budgets, count_survivors
from ripieno.testing.search_spaces import TRAINING
from ripieno.testing.simulated_search import SimulatedSearch, score_bowl


def scope(trials: int, epochs: float) -> Scope:
    return Scope(TRAINING, 0, trials, epochs)


def next_segment(searcher: Asha | SuccessiveHalving) -> Segment:
    segment = searcher.next()
    assert segment is not None
    return segment


def test_rungs_are_exact_powers_and_end_at_the_budget() -> None:
    assert compute_rung_budgets(1, 3, 27) == (1, 3, 9, 27)
    assert compute_rung_budgets(1, 3, 243) == (1, 3, 9, 27, 81, 243)  # log(243) / log(3) floors to 4 in floats
    assert compute_rung_budgets(1, 3, 20) == (1, 3, 9, 20)
    assert compute_rung_budgets(5, 3, 4) == (4,)
    assert compute_rung_budgets(0.1, 10, 1) == (0.1, 1)
    assert len(compute_rung_budgets(1 / 9, 3, 1)) == 3


@given(first=st.floats(0.01, 10), eta=st.floats(1.1, 10), most=st.floats(0.01, 100))
def test_rungs_rise_to_the_budget_and_never_by_more_than_eta(first: float, eta: float, most: float) -> None:
    budgets = compute_rung_budgets(first, eta, most)
    assert budgets[-1] == most
    assert all(low < high <= low * eta * (1 + 1e-8) for low, high in pairwise(budgets))


def test_the_survivor_count_is_rounded_down_to_at_least_one() -> None:
    assert [count_survivors(27, 3, rung) for rung in range(5)] == [27, 9, 3, 1, 1]
    assert [count_survivors(26, 3, rung) for rung in range(4)] == [26, 8, 2, 1]
    assert [count_survivors(243, 3, rung) for rung in range(6)] == [243, 81, 27, 9, 3, 1]


def test_a_score_is_higher_for_better_and_finite() -> None:
    assert to_score(0.5, "max") == 0.5
    assert to_score(0.5, "min") == -0.5
    for broken in (float("nan"), float("inf"), float("-inf")):
        assert to_score(broken, "max") == to_score(broken, "min") == WORST
    assert rank_trials({3: 1.0, 1: 1.0, 2: 5.0, 0: WORST}) == [2, 1, 3, 0]


@pytest.mark.parametrize("first", [1.0, None])
def test_27_trials_halve_by_3_to_27_9_3_1_and_cost_81_epochs_of_training(first: float | None) -> None:
    play = SimulatedSearch(SuccessiveHalving(scope(27, 27), 3, first), score_bowl, Random(0)).run()
    assert Counter(segment.end for segment in play.started) == {1: 27, 3: 9, 9: 3, 27: 1}
    assert sum(segment.end for segment in play.started) == 108  # if each began from scratch
    assert sum(segment.end - segment.start for segment in play.started) == 81


@given(trials=st.integers(1, 40), eta=st.sampled_from([2.0, 2.5, 3.0, 4.0]), seed=st.integers(0, 1000))
def test_a_rung_promotes_its_best_trials(trials: int, eta: float, seed: int) -> None:
    play = SimulatedSearch(SuccessiveHalving(scope(trials, 27), eta), score_bowl, Random(seed)).run()
    budgets = sorted({segment.end for segment in play.started})
    for rung, (budget, next_budget) in enumerate(pairwise(budgets), start=1):
        scores = {place.trial: value for place, value in play.scores.items() if place.epochs == budget}
        promoted = {segment.trial for segment in play.started if segment.end == next_budget}
        assert promoted == set(rank_trials(scores)[: count_survivors(trials, eta, rung)])


def test_halving_waits_for_its_rung_and_drops_diverged_trials() -> None:
    searcher = SuccessiveHalving(scope(4, 4), 2, 1)
    for trial in range(4):
        assert next_segment(searcher).trial == trial
    assert searcher.next() is None
    searcher.told(0, WORST)
    searcher.told(1, 0.5)
    searcher.failed(2)
    assert searcher.next() is None
    searcher.told(3, WORST)
    segment = next_segment(searcher)
    assert (segment.trial, segment.source, segment.end) == (1, Checkpoint(1, 1), 2)
    searcher.told(1, 0.6)
    assert next_segment(searcher).end == 4
    searcher.told(1, 0.7)
    assert searcher.finished


def test_asha_promotes_none_after_two_results_and_one_after_three() -> None:
    searcher = Asha(scope(9, 9), 3, 1)
    for value in (0.1, 0.3):
        segment = next_segment(searcher)
        assert segment.source is None
        searcher.told(segment.trial, value)
    third = next_segment(searcher)
    assert (third.trial, third.source) == (2, None)  # nothing was promotable
    searcher.told(2, 0.2)
    promoted, fourth = next_segment(searcher), next_segment(searcher)
    assert (promoted.trial, promoted.source, promoted.end) == (1, Checkpoint(1, 1), 3)
    assert (fourth.trial, fourth.source) == (3, None)


def test_asha_may_promote_more_than_one_in_eta_in_the_end() -> None:
    searcher = Asha(scope(4, 2), 2, 1)
    assert [next_segment(searcher).trial for _ in range(4)] == [0, 1, 2, 3]
    searcher.told(0, 1.0)
    searcher.told(1, 0.0)
    assert next_segment(searcher).trial == 0
    searcher.told(2, 2.0)
    searcher.told(3, 3.0)
    assert [next_segment(searcher).trial for _ in range(2)] == [3, 2]
    assert searcher.next() is None


@given(
    trials=st.integers(1, 40),
    eta=st.sampled_from([2.0, 3.0, 4.0]),
    seed=st.integers(0, 1000),
    slots=st.integers(1, 8),
    diverge=st.sampled_from([0.0, 0.3]),
)
def test_asha_promotes_only_trials_that_were_among_the_best(
    trials: int, eta: float, seed: int, slots: int, diverge: float
) -> None:
    class Watched(SimulatedSearch):
        def check(self, segment: Segment) -> None:
            super().check(segment)
            if segment.source is not None:
                rung = {p.trial: value for p, value in self.scores.items() if p.epochs == segment.source.epochs}
                assert len(rung) >= eta or sum(started.source is None for started in self.started) == trials
                assert segment.trial in rank_trials(rung)[: max(1, int(len(rung) / eta))]

    play = Watched(Asha(scope(trials, 9), eta, 1), score_bowl, Random(seed), slots, diverge).run()
    assert len({(segment.trial, segment.end) for segment in play.started}) == len(play.started)
    assert sum(segment.source is None for segment in play.started) == trials


@given(trials=st.integers(1, 12), seed=st.integers(0, 1000), slots=st.integers(1, 4), method=st.integers(0, 2))
def test_the_leader_is_trained_in_full_however_few_the_trials(trials: int, seed: int, slots: int, method: int) -> None:
    few = scope(trials, 27)
    searcher = (Asha(few, 3, 1), Hyperband(few), SuccessiveHalving(few, 3, 1))[method]
    play = SimulatedSearch(searcher, score_bowl, Random(seed), slots).run()
    assert max(segment.end for segment in play.started) == 27


def test_asha_drops_only_trials_that_could_never_be_promoted() -> None:
    """Compared with the paper's rule: promote the best unpromoted trial if it is in the top third."""
    rng, searcher = Random(0), Asha(scope(3000, 3), 3, 1)
    scores: dict[int, float] = {}
    ranking: list[int] = []
    promoted: set[int] = set()
    for _ in range(3500):
        segment = next_segment(searcher)
        waiting = [trial for trial in ranking[: len(ranking) // 3] if trial not in promoted]
        assert segment.source == (Checkpoint(waiting[0], 1) if waiting else None)
        if segment.source is None:
            scores[segment.trial] = rng.random()
            insort(ranking, segment.trial, key=lambda trial: -scores[trial])
        promoted.update(waiting[:1])
        searcher.told(segment.trial, scores[segment.trial])
        assert len(set(searcher.needed())) < 150


def test_asha_looks_at_higher_rungs_first() -> None:
    searcher = Asha(scope(100, 4), 2, 1)
    for _ in range(8):
        searcher.told(next_segment(searcher).trial, 1.0)
    ends = [next_segment(searcher).end for _ in range(3)]
    assert max(ends) == ends[0]


def test_asha_releases_checkpoints_that_can_never_be_promoted() -> None:
    searcher = Asha(scope(9, 9), 3, 1)
    started = [next_segment(searcher).trial for _ in range(9)]
    for trial in started:
        searcher.told(trial, float(trial))
    assert set(searcher.needed()) == {Checkpoint(trial, 1) for trial in (6, 7, 8)}
