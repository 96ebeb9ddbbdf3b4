"""Toy searches over a learning rate on a quadratic, where some rates diverge."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.spaces.search_space import Float, Parameter, Space
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import SearchSettings, TrialSearch
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First
from tests.support.toy_problems.toy_problem import Answer, Case
from tests.support.toy_problems.train import CURVATURE, evaluate, init

SPACE = Space((Parameter("optimizer.lr", Float(0.01, 10.0, log=True)),))


def trial(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Take ten gradient steps per epoch on the quadratic. Rates above 5 diverge."""
    start = init({}, {}, seed + params["number"], 0)[0]["weights"]
    w, count = inputs.get("weights", start)["w"], inputs.get("optimizer", {"step": torch.zeros(())})["step"]
    steps = round((params["end"] - params["start"]) * 10)
    rate = params["optimizer"]["lr"]
    if rate > 5:
        return {}, {"diverged": 1.0, "samples": 1.0}
    for _ in range(steps):
        w = w - rate / 5 * CURVATURE * w
    height = float((CURVATURE * w * w).sum() / 2)
    metrics = {"diverged": 0.0, "samples": 10.0 * steps, "validation_loss": height}
    if height > params.get("least", height):
        return {}, {**metrics, "beaten": 1.0}
    return {"weights": {"w": w}, "optimizer": {"step": count + steps}}, metrics


def strategy(name: str, trials: int = 9) -> TrialSearch:
    training = TrialSettings({"name": "sgd", "lr": 0.1}, batch_size=10)
    plan = TrialPlan(training, "loss", "min", every=0.5, epochs=2.0)
    settings = SearchSettings(plan, trials=trials, epochs=2.0, top=2, seeds=2, keep=3)
    options = {"startup": 3} if name == "tpe" else {}
    return TrialSearch(settings, SEARCHERS[name](Scope(SPACE, 3, trials, 2.0), **options))


KINDS = {"trial": trial, "init": init, "evaluate": evaluate}

CASES: Mapping[str, Case] = {f"search-{name}": Case(partial(strategy, name), First, KINDS) for name in SEARCHERS}
