"""Large searches on the virtual pool: no worker idles, and the result depends only on the seed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from ripieno.orchestrator.engine.components import SEARCHERS
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Ref, Result, Work
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Snapshot
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.engine.worker_pools.latency_models import (
    Constant,
    Latency,
    ShiftedExponential,
    hash_to_uniform,
)
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import SearchSettings, TrialSearch
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First
from ripieno.testing.search_spaces import TRAINING
from tests.support.resumable_scenario import MANY_FAULTS, RUN, CrashInjector, Scenario, replay_outcome, run_to_end
from tests.support.soak_marks import soak_only
from tests.support.toy_problems.search import KINDS, strategy, trial
from tests.support.toy_problems.toy_problem import Answer, Case

pytestmark = pytest.mark.simulation


PLAN = TrialPlan(TrialSettings({"name": "sgd", "lr": 0.1}, batch_size=10), "accuracy", every=9.0)
MEAN_S, SLOTS = 30.0, 256
QUICK = {"init": Constant(0.1), "evaluate": Constant(0.1)}


def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    """Execute toy trials whose scores improve with training, plus noise."""
    if work.kind != "trial":
        return {}, {"train_samples": 10.0, "validation_samples": 10.0, "test_samples": 0.0}
    number, end = int(str(work.params["number"])), float(str(work.params["end"]))
    metrics = {
        "diverged": 0.0,
        "samples": 10.0,
        "validation_accuracy": hash_to_uniform(1, number) + hash_to_uniform(1, number, int(end)),
    }
    return {name: Ref(f"{work.id}.{name}") for name in ("weights", "optimizer")}, metrics


def make_core(method: str, trials: int) -> Core:
    settings = SearchSettings(PLAN, trials, epochs=9.0, top=0, seeds=0)
    return Core(TrialSearch(settings, SEARCHERS[method](Scope(TRAINING, 0, trials, 9.0))), First(), independent=True)


@dataclass
class Run:
    """A whole search, in which only trials take time."""

    core: Core
    pool: VirtualPool
    steps: list[tuple[EventBatch, Actions]] = field(default_factory=list)

    def go(self) -> Run:
        while not self.core.finished:
            batch = self.pool.wait(self.core.deadline_s)
            actions = self.core.handle(batch)
            self.pool.submit(actions.submit)
            self.steps.append((batch, actions))
        return self

    @property
    def trials(self) -> TrialSearch:
        assert isinstance(self.core.strategy, TrialSearch)
        return self.core.strategy


@pytest.mark.parametrize("method", ["asha", *soak_only("random")])
def test_ten_thousand_trials_of_any_length_keep_all_slots_busy_until_the_last_one_begins(method: str) -> None:
    pool = VirtualPool(SLOTS, execute, latency=Latency(ShiftedExponential(1.0, MEAN_S), by_kind=QUICK))
    run = Run(make_core(method, 10_000), pool).go()
    completed = [
        completed for _, actions in run.steps for completed in actions.completed if completed.work.kind == "trial"
    ]
    trials = run.trials.table.trials.values()
    last_s = max(trial.began_s for trial in trials)
    busy_s = sum(
        min(one.result.received_s, last_s) - one.dispatched_s for one in completed if one.dispatched_s < last_s
    )
    assert len(trials) == 10_000
    assert busy_s / (SLOTS * last_s) >= 0.99


@pytest.mark.parametrize("workers", [1, 3, 8])
@pytest.mark.parametrize("method", ["asha", "tpe", *soak_only("cma_es", "hyperband", "median", "nsga2", "random")])
def test_a_search_is_reproducible_with_workers_of_unequal_speed(method: str, workers: int) -> None:
    """The search also replays from its events, and proposes no configuration twice."""

    def again() -> Run:
        latency = Latency(ShiftedExponential(), factors={worker: 1.0 + worker for worker in range(workers)})
        return Run(make_core(method, 40), VirtualPool(workers, execute, latency=latency)).go()

    run, replay = again(), make_core(method, 40)
    assert again().steps == run.steps
    assert [replay.handle(batch) for batch, _ in run.steps] == [actions for _, actions in run.steps]
    configs = [repr(sorted(trial.config.items())) for trial in run.trials.table.trials.values()]
    assert len(set(configs)) == len(configs) == 40


def test_a_search_of_three_hundred_trials_killed_ten_times_equals_the_uninterrupted_one(tmp_path: Path) -> None:
    def world(name: str) -> Scenario:
        case = Case(partial(strategy, "asha", 300), First, KINDS)
        return Scenario(tmp_path / name, case, MANY_FAULTS, seed=7)

    whole, killed, injector = world("whole"), world("killed"), CrashInjector()
    _, weights = run_to_end(whole, injector, survives=True, torn=None)
    draw = Random(0)
    cuts = [(instant, draw.randrange(injector.passed[instant] // 10)) for instant in ("appended", "handled") * 5]
    assert run_to_end(killed, CrashInjector(cuts), survives=True, torn=draw) == (10, weights)
    assert replay_outcome(killed) == replay_outcome(whole)


def test_only_work_since_the_last_snapshot_is_redone_when_workers_die_with_the_engine(
    tmp_path: Path,
) -> None:
    done: list[int] = []

    def noted(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
        done.append(work_id)
        return trial(inputs, params, seed, work_id)

    def safe() -> set[int]:
        """Work whose result the newest snapshot knows."""
        records = list(JournalReader(world.folder / "journal", RUN).records())
        newest = max((at - record.lag for at, record in enumerate(records) if isinstance(record, Snapshot)), default=0)
        events = (event for record in records[:newest] if isinstance(record, EventBatch) for event in record.events)
        return {event.work_id for event in events if isinstance(event, Result) and event.failure is None}

    world = Scenario(
        tmp_path, Case(partial(strategy, "asha", 60), First, {**KINDS, "trial": noted}), MANY_FAULTS, seed=7
    )
    kills: list[tuple[int, set[int]]] = []
    injector = CrashInjector([("appended", 8 + number) for number in range(10)])
    run_to_end(world, injector, survives=False, torn=None, between=lambda: kills.append((len(done), safe())))
    assert len(kills) == 10
    assert len(kills[-1][1]) > 30
    for before, known in kills:
        assert known.isdisjoint(done[before:])
