"""The stopping rules and the resource allocation for trials of a function or command."""

from math import inf
from random import Random

import optuna
import pytest

from ripieno.orchestrator.engine.spaces.search_space import Float, Parameter, Space
from ripieno.orchestrator.search.methods.pruners import HalvingPruner, MedianPruner
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.methods.searchers.median_stopping import Median
from ripieno.orchestrator.search.methods.trial_resources import TrialResources

RANDOM = Random(0)
CURVES = [[RANDOM.random() + step / 50 for step in range(30)] for _ in range(100)]


def find_last_step(pruner, curve):
    state = pruner.admit()
    for step, score in enumerate(curve, start=1):
        if step >= pruner.find_next_step(state) and not pruner.compare(state, step, score):
            return step
    return len(curve)


@pytest.mark.parametrize(("eta", "first"), [(2, 1), (3, 1), (3, 2), (4, 3)])
def test_halving_stops_the_trials_that_optuna_prunes(eta, first):
    def objective(trial):
        for step, score in enumerate(CURVES[trial.number], start=1):
            trial.report(score, step)
            if trial.should_prune():
                raise optuna.TrialPruned
        return score

    study = optuna.create_study(direction="maximize", pruner=optuna.pruners.SuccessiveHalvingPruner(first, eta))
    study.optimize(objective, n_trials=len(CURVES))
    pruner = HalvingPruner(eta, [first], [1.0], inf)
    assert [find_last_step(pruner, curve) for curve in CURVES] == [trial.last_step for trial in study.trials]


def test_the_median_pruner_matches_the_median_searcher():
    searcher = Median(Scope(Space((Parameter("x", Float(0, 1)),)), 0, len(CURVES), 30), interval=3)
    last_steps = {}
    while (segment := searcher.next()) is not None:
        last_steps[segment.trial] = int(segment.end)
        searcher.told(segment.trial, CURVES[segment.trial][int(segment.end) - 1])
    pruner = MedianPruner(3, 5, 30)
    assert [find_last_step(pruner, curve) for curve in CURVES] == list(last_steps.values())
    assert len(set(last_steps.values())) > 3


def test_fractions_share_a_gpu_and_leave_whole_ones_free():
    resources, running = TrialResources(1, "gpus", worker_cpu=8, worker_gpu=3), []
    for gpus in (0.5, 0.25, 2, 0.5, 0.25):
        if resources.allocate(request := resources.request({"gpus": gpus}), running):
            running.append(request)
    assert [(one.gpu, one.gpus) for one in running] == [(0.5, [0]), (0.25, [0]), (2, [1, 2]), (0.25, [0])]


@pytest.mark.parametrize("config", [{"n": 9}, {"n": 0}, {"n": -1}, {"n": "many"}, {}])
def test_an_impossible_request_is_an_error(config):
    with pytest.raises(ValueError, match=r"search\.trial_resources"):
        TrialResources("n", 0, worker_cpu=8, worker_gpu=0).request(config)
