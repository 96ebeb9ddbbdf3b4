"""TPE beats random search, and is a function of its history."""

from __future__ import annotations

from random import Random
from statistics import median

import optuna
import pytest
from optuna.samplers import TPESampler
from optuna.samplers._tpe import _truncnorm
from scipy.special import log_ndtr, ndtr

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.full_budget_searcher import FullBudgetSearcher
from ripieno.orchestrator.search.methods.hyperparameter_importance import compute_importances
from ripieno.orchestrator.search.methods.optuna_adapter import build_study, speed_up_space_inference, use_scipy_cdfs
from ripieno.orchestrator.search.methods.samplers import BEST, ModelBasedSampler, make_tpe_sampler, truncate_history
from ripieno.orchestrator.search.methods.searcher_interface import Scope, TrialRecord
from ripieno.orchestrator.search.methods.searchers.asha_and_hyperband import Asha
from ripieno.orchestrator.search.methods.searchers.bayesian_optimization import Tpe
from ripieno.orchestrator.search.methods.searchers.random import RandomSearch
from ripieno.testing.search_spaces import TRAINING
from ripieno.testing.simulated_search import SimulatedSearch, copy_searcher, dump_state, score_bowl

NEWEST = 275

QUADRATIC, NO_FAULTS = read_space(
    {
        "x": {"float": [-5, 5]},
        "lr": {"log": [1e-5, 1.0]},
        "kind": {"choice": {"good": {"y": {"int": [-20, 20]}}, "bad": {}}},
    }
)


def toy(config: Config, epochs: float) -> float:
    """Best, 0, at x = 1, y = 7."""
    x, y = float(str(config["x"])), float(str(config.get("y", -20)))
    return -((x - 1) ** 2) - ((y - 7) / 5) ** 2 - (config["kind"] == "bad")


def test_tpe_beats_random_search_in_the_median_over_seeds() -> None:
    found = {
        searcher: [
            SimulatedSearch(searcher(Scope(QUADRATIC, seed, 60, 1.0)), toy, Random(seed)).run().best()
            for seed in range(3)
        ]
        for searcher in (Tpe, RandomSearch)
    }
    assert median(found[Tpe]) > median(found[RandomSearch])


@pytest.mark.parametrize("sampler", ["tpe", "autohas"])
@pytest.mark.slow
def test_model_based_asha_beats_random_sampling(sampler: str) -> None:
    found = {}
    for propose in (sampler, "evenly"):
        plays = [
            SimulatedSearch(Asha(Scope(QUADRATIC, seed, 90, 9.0), propose=propose), toy, Random(seed))
            for seed in range(3)
        ]  # type: ignore[arg-type]
        found[propose] = median(play.run().best() for play in plays)
    assert found[sampler] > found["evenly"]


def test_a_restored_sampler_draws_the_same() -> None:
    scope = Scope(TRAINING, 3, 40, 1.0)
    play = SimulatedSearch(Tpe(scope), score_bowl, Random(1))
    for _ in range(20):
        play.step()
    again = copy_searcher(play.searcher, lambda: Tpe(scope))
    for _ in range(4):
        assert again.next() == play.searcher.next()
    assert dump_state(again) == dump_state(play.searcher)


def test_running_trials_are_not_sampled_again() -> None:
    play = SimulatedSearch(Tpe(Scope(QUADRATIC, 0, 60, 1.0)), toy, Random(0), slots=1)
    for _ in range(30):
        play.step()
    started = [play.searcher.next() for _ in range(8)]
    drawn = {repr(segment.config) for segment in started if segment is not None}
    assert len(drawn) == 8


def test_sampling_works_when_all_trials_diverged() -> None:
    searcher = Tpe(Scope(TRAINING, 0, 30, 1.0), startup=2)
    for trial in range(30):
        assert searcher.next() is not None
        searcher.told(trial, WORST)
    assert searcher.finished


def test_sampling_uses_a_bounded_history() -> None:
    history = [TrialRecord({}, None if trial % 100 == 7 else float(trial % 100)) for trial in range(2000)]
    seen = truncate_history(history, NEWEST)
    assert len(seen) <= BEST + NEWEST + 20  # plus the running ones
    assert {tried.score for tried in seen} >= {None, 99.0}


def test_optuna_uses_the_cdfs_of_scipy_only_during_our_suggestions() -> None:
    with use_scipy_cdfs():
        assert (_truncnorm._log_ndtr, _truncnorm._ndtr) == (log_ndtr, ndtr)
    assert {_truncnorm._log_ndtr.__module__, _truncnorm._ndtr.__module__} == {_truncnorm.__name__}


def test_optuna_logs_the_users_studies_but_not_ours(caplog, monkeypatch) -> None:
    monkeypatch.setattr(optuna.logging.get_logger("optuna"), "handlers", [caplog.handler])
    scope = Scope(QUADRATIC, 0, 60, 1.0)
    history = [TrialRecord(scope.config(trial), float(trial)) for trial in range(10)]
    make_tpe_sampler(1)(scope, 10, 0, history)
    assert compute_importances(QUADRATIC, history)
    assert not caplog.records
    optuna.create_study()
    assert caplog.records


@pytest.mark.parametrize("trials", [0, 1, 40])
def test_a_sampler_is_given_the_ranges_that_it_would_infer(trials: int) -> None:
    scope = Scope(QUADRATIC, 0, 60, 1.0)
    running = [TrialRecord(scope.config(trials), None)]
    study = build_study(QUADRATIC, [*(TrialRecord(scope.config(trial), 0.5) for trial in range(trials)), *running])
    samplers = TPESampler(), TPESampler()
    speed_up_space_inference(samplers[1], study)
    trial = study.ask()._get_latest_trial()
    first, second = (sampler.infer_relative_search_space(study, trial) for sampler in samplers)
    assert list(first.items()) == list(second.items())
    assert (
        len(first)
        == {0: 0, 1: len(build_study(QUADRATIC, [TrialRecord(scope.config(0), 0.5)]).trials[0].params), 40: 3}[trials]
    )


def test_a_model_sees_a_bounded_history_that_spans_a_long_pareto_front() -> None:
    front = [TrialRecord({"n": n}, float(n), (-float(n),)) for n in range(2000)]
    dominated = [TrialRecord({"n": -1}, n - 0.5, (-n - 0.5,)) for n in range(1000)]
    running = [TrialRecord({"n": n}, None) for n in range(2000, 3000)]
    seen = [record.config["n"] for record in truncate_history([*dominated, *front, *running], 75, 16)]
    assert len(seen) <= 75 + 75 + 25 + 16
    assert {n // 100 for n in seen[:-16]} == set(range(20))
    assert (seen[0], seen[-17:]) == (0, [1999, *range(2984, 3000)])


def test_a_searcher_forgets_only_trials_that_its_sampler_would_not_use() -> None:
    def suggest(space, history, seed):
        assert history == truncate_history(list(map(TrialRecord, searcher.state.configs, searcher.state.scores)), 5)
        return space.sample(Random(seed))

    scope, random, running = Scope(read_space({"x": {"float": [0, 1]}})[0], 0, 200, 1.0), Random(0), []
    searcher = FullBudgetSearcher(scope, ModelBasedSampler(suggest, 8, newest=5))
    while segment := searcher.next():
        running.append(segment.trial)
        if len(running) > 10:
            searcher.told(running.pop(random.randrange(10)), random.random())
