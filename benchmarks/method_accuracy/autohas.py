"""AutoHAS and successive halving on a grid of thirty configurations for digits."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any

import torch

from benchmarks.method_accuracy.hyperparameter_grid import (
    EPOCHS,
    EVALUATED,
    SAMPLES,
    SPACE,
    STEPS_AN_EPOCH,
    TRAINING,
    Cell,
    DigitCells,
    cell_to_config,
    cells,
    config_to_cell,
    grid_cost,
    load_accuracies,
)
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.messages import WorkResult
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_discretization import build_config, discretize
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.search.autohas.strategy.autohas import Autohas, AutohasSettings, Weights
from ripieno.orchestrator.search.autohas.strategy.autohas_policy_metrics import find_most_likely
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.methods.searchers.successive_halving import SuccessiveHalving
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelectionSettings
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import SearchSettings, TrialSearch
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Full
from ripieno.trainers import Context, Split

SEEDS, QUICK_SEEDS = 10, 3
WORKERS = 4
TOP, CONFIRMING = 2, 2  # configurations retrained, and seeds for each; a third seed would cost 0.07 of the grid
UPDATES: Mapping[Weights, int] = {"fresh": 22, "young": 19, "kept": 19}
"""Updates that fit in a fifth of the grid's cost. Each costs 85 steps, or 89 with shared weights."""

PLAN = TrialPlan(TRAINING, "accuracy", every=EPOCHS)
FIRST_RUNGS = (4, 12, 37)  # steps


@dataclass(frozen=True, slots=True)
class Search:
    """One search: its final pick, and the policy's favorite before retraining (None without a policy)."""

    picked: Cell
    favourite: Cell | None
    cost: float


def rows(quick: bool) -> list[dict[str, Any]]:
    """Return one row per method. Costs include evaluation and are relative to training the whole grid once."""
    torch.set_num_threads(1)
    seeds = range(QUICK_SEEDS if quick else SEEDS)
    table = load_accuracies()
    searches = {name: [search(seed) for seed in seeds] for name, search in _methods(quick)}
    return [_row(name, found, table) for name, found in searches.items()]


def _methods(quick: bool) -> Iterator[tuple[str, Callable[[int], Search]]]:
    yield "AutoHAS, fresh", partial(autohas, "fresh")
    if not quick:
        yield "AutoHAS, young, renewed every 5", partial(autohas, "young")
        yield "AutoHAS, kept, no warm-up", partial(autohas, "kept")
    for steps in FIRST_RUNGS:
        yield f"successive halving from {steps} steps", partial(_halving, steps)


def _row(name: str, searches: list[Search], table: Mapping[Cell, float]) -> dict[str, Any]:
    best = sorted(table, key=lambda cell: -table[cell])
    modes = [search.favourite for search in searches if search.favourite is not None]
    return {
        "search": name,
        "in top 3": sum(search.picked in best[:3] for search in searches),
        "before confirmation": sum(cell in best[:3] for cell in modes) if modes else "",
        "seeds": len(searches),
        "cost": fmean(search.cost for search in searches) / grid_cost(),
        "regret, points": fmean(100 * (table[best[0]] - table[search.picked]) for search in searches),
    }


def autohas(weights: Weights, seed: int) -> Search:
    """Run one search with default settings, except for the updates and retraining runs. Cost: 2 s."""
    decisions = discretize(SPACE, 1)
    final = FinalSelectionSettings(PLAN, TOP, CONFIRMING, EPOCHS, keep=1)
    settings = AutohasSettings(decisions, seed, final, updates=UPDATES[weights], weights=weights)
    strategy = Autohas(settings)
    cost = _run(strategy, Full(), seed)
    likely = find_most_likely(strategy.policy, 1)[0].cell
    best = strategy.final_selection.confirmation.ranking()[0]
    return Search(config_to_cell(best.config), config_to_cell(build_config(decisions, likely)), cost)


@dataclass(frozen=True, slots=True)
class GridScope(Scope):
    """A scope in which trial n is grid point n."""

    def config(self, trial: int, attempt: int = 0) -> Config:
        return cell_to_config(cells()[trial])


def _halving(first: int, seed: int) -> Search:
    scope = GridScope(SPACE, seed, len(cells()), EPOCHS)
    searcher = SuccessiveHalving(scope, eta=3.0, first=first / STEPS_AN_EPOCH)
    settings = SearchSettings(PLAN, len(cells()), EPOCHS, top=0, seeds=0, keep=1)
    trials = TrialSearch(settings, searcher)
    cost = _run(trials, First(), seed)
    return Search(config_to_cell(trials.chosen.config), None, cost)


def _run(strategy: Strategy, quorum: Quorum, seed: int) -> float:
    """Run a strategy in this process on the real core, and return its cost in steps."""
    values = MemoryValues()
    core = Core(strategy, quorum, seed=seed)
    pool = InlinePool(WORKERS, make_executor(values, Context(DigitCells(), seed)))
    return sum(_count_steps(completed) for _, actions in run_event_loop(core, pool) for completed in actions.completed)


def _count_steps(completed: WorkResult) -> float:
    """Return a work item's cost. The final test is not counted."""
    params, metrics = completed.work.params, completed.result.metrics
    if completed.work.kind == "candidate":
        return metrics["steps"] + float(str(params["count"])) / EVALUATED
    if completed.work.kind == "share":
        return metrics["steps"]
    if completed.work.kind == "trial":
        epochs = float(str(params["end"])) - float(str(params["start"]))
        return epochs * STEPS_AN_EPOCH + SAMPLES[Split.VALIDATION] / EVALUATED
    return 0.0
