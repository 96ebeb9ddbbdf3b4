"""Toy AutoHAS over a learning rate and a depth on a quadratic, where some rates diverge."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Parameter, Space
from ripieno.orchestrator.engine.spaces.space_discretization import discretize
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.engine.worker_pools.latency_models import hash_to_uniform
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas, AutohasSettings, Weights
from ripieno.orchestrator.search.methods.autohas_policy import PolicySettings
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelectionSettings
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from tests.support.toy_problems.search import trial
from tests.support.toy_problems.toy_problem import Answer, Case
from tests.support.toy_problems.train import CURVATURE, evaluate, init

RATE = Parameter("optimizer.lr", Float(0.01, 10.0, log=True))
DEPTH = Parameter("model.depth", Choice.of(1, 2, 3))
FAST_POLICY = PolicySettings(learning_rate=0.5, floor=0.05, entropy=0.001)


def _candidate(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Take gradient steps on the quadratic from the shared weights. Rates above 5 diverge."""
    w = inputs.get("shared", init({}, {}, seed + params["draw"], 0)[0]["weights"])["w"]
    rate = params["optimizer"]["lr"]
    if rate > 5:
        return {}, {"diverged": 1.0, "steps": 1.0}
    for _ in range(params["steps"]):
        w = w - rate / 5 * CURVATURE * w
    noise = 0.01 * hash_to_uniform(seed, params["draw"], params["start"])  # the same for all candidates of an update
    height = float((CURVATURE * w * w).sum() / 2)
    deep = 0.1 * params["model"].get("depth", 1)
    return {}, {"diverged": 0.0, "steps": float(params["steps"]), "validation_loss": height + deep + noise}


def _share(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    w = inputs["shared"]["w"] if inputs else init({}, {}, seed + params["draw"], 0)[0]["weights"]["w"]
    for arguments in params["models"]:
        w = w * (1 - 0.01 * arguments["depth"])
    return {"shared": {"w": w}}, {"used": float(len(params["models"])), "steps": float(len(params["models"]))}


def strategy(weights: Weights, late: bool, updates: int = 12) -> Autohas:
    training = TrialSettings({"name": "sgd", "lr": 0.1}, batch_size=10)
    plan = TrialPlan(training, "loss", "min", every=0.5)
    space = Space((DEPTH,) if weights == "kept" else (RATE, DEPTH))
    settings = AutohasSettings(
        discretize(space, 4),
        seed=3,
        final=FinalSelectionSettings(plan, top=2, seeds=2, epochs=1.0, keep=2),
        policy=FAST_POLICY,
        updates=updates,
        steps=5,
        weights=weights,
        renew=3,
        warm_up=3 if weights == "kept" else 0,
        confident=0.99,
        late=late,
    )
    return Autohas(settings)


KINDS = {
    "candidate": _candidate,
    "share": _share,
    "trial": trial,
    "init": init,
    "evaluate": evaluate,
    "chance_level": lambda *request: ({}, {}),  # a quadratic has none
}

CASES: Mapping[str, Case] = {
    "autohas-fresh, late ones used": Case(partial(strategy, "fresh", True), partial(make_quorum, "static", k=3), KINDS),
    "autohas-young, late ones dropped": Case(
        partial(strategy, "young", False), partial(make_quorum, "static", k=3), KINDS
    ),
    "autohas-kept": Case(partial(strategy, "kept", True), partial(make_quorum, "full"), KINDS),
}
