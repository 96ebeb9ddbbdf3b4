"""Toy merges of points around the minimum of `toy_problems.train`, whose means beat them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.worker_pools.latency_models import hash_to_uniform
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings, MethodChoice, Parents
from tests.support.toy_problems.toy_problem import Answer, Case, Kinds
from tests.support.toy_problems.train import SIZE, evaluate, init


def _trial(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Take a step from the start in a direction that depends on the trial. Trial 3 diverges."""
    if params["number"] == 3:
        return {}, {"diverged": 1.0}
    step = [hash_to_uniform(seed, params["number"], i) - 0.5 for i in range(SIZE)]
    weights = inputs["weights"]["w"] * 0.3 + torch.tensor(step, dtype=torch.float64)
    return {"weights": {"w": weights}}, {"diverged": 0.0}


def _merge(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    mean = sum(inputs[f"source.{number}"]["w"] for number in range(params["sources"])) / params["sources"]
    alpha = params["options"].get("alpha", 1.0)
    return {"weights": {"w": inputs["base"]["w"] * (1 - alpha) + mean * alpha}}, {}


def _predict(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    return {"predictions": {"p": inputs["weights"]["w"] * 2}}, {}


def _ensemble(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    numbers = range(len(params["members"]))
    mean = sum(inputs[f"predictions.{number}"]["p"] for number in numbers) / (2 * len(numbers))
    return {"weights": {"w": mean}}, {f"weight.{number}": 1 / len(numbers) for number in numbers}


def _best_source(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    return {"weights": {"w": inputs[f"source.{params['best']}"]["w"].clone()}}, {}


def _distill(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Move the best source halfway to the ensemble."""
    teacher, metrics = _ensemble(inputs, params, seed, work_id)
    return {"weights": {"w": (inputs[f"source.{params['best']}"]["w"] + teacher["weights"]["w"]) / 2}}, metrics


def _atlas(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    outputs, _ = _merge(inputs, {**params, "options": {"alpha": 0.5}}, seed, work_id)
    return outputs, {"better": 1.0}


def _cosines(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    weights = torch.stack([inputs[f"source.{number}"]["w"] for number in range(params["sources"])])
    return {"cosines": {"cosines": torch.corrcoef(weights)}}, {}


KINDS: Kinds = {
    "init": init,
    "trial": _trial,
    "merge": _merge,
    "predict": _predict,
    "ensemble": _ensemble,
    "cosines": _cosines,
    "best_source": _best_source,
    "distill": _distill,
    "atlas": _atlas,
    "evaluate": evaluate,
}


SEARCHED = MethodChoice("task_arithmetic", {"alpha": {"float": [0.0, 1.0]}})


def strategy(*recipes: str, count: int = 5, start_epochs: float = 1.0) -> MergeStrategy:
    """Return a merge of parents trained in the run, chosen by loss.

    Task arithmetic uses a grid of three, or a range if `searched`.
    """
    wanted = [
        SEARCHED if recipe == "searched" else MethodChoice(recipe) for recipe in recipes if recipe != "task_arithmetic"
    ]
    if "task_arithmetic" in recipes:
        wanted.extend(MethodChoice("task_arithmetic", {"alpha": alpha}) for alpha in (0.0, 0.5, 1.0))
    parents = Parents(count, start_epochs, 1.0, {"batch_size": 10})
    return MergeStrategy(MergeSettings(wanted, parents=parents, metric="loss", mode="min", trials=10))


CASES: Mapping[str, Case] = {
    name: Case(partial(strategy, *recipes, count=9), partial(make_quorum, "full"), KINDS)
    for name, recipes in {
        "greedy merge": ("greedy_soup",),
        "merge of all kinds": (
            "uniform",
            "greedy_soup",
            "task_arithmetic",
            "ensemble",
            "atlas",
            "searched",
            "best_source",
            "distill",
        ),
    }.items()
}
"""Merges of parents trained in the run."""
