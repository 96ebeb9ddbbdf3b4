"""The engine's loops (core, strategies, quorums, observers, value cleanup), on a virtual pool without tensors."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.scalability.loop_interface import Loop, Run
from ripieno.orchestrator.engine.components import SEARCHERS, make_quorum
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.messages import EventBatch, Json, Ref, Work
from ripieno.orchestrator.engine.journal.records import Snapshot
from ripieno.orchestrator.engine.spaces.search_space import Float, Parameter, Space
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.engine.worker_pools.latency_models import Latency, ShiftedExponential, hash_to_uniform
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.settings_and_metrics import FederationSettings, Rounds
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings, MethodChoice
from ripieno.orchestrator.records.statistics.run_statistics import Summary
from ripieno.orchestrator.runs.lifecycle.engine_event_loop import Engine
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import SearchSettings, TrialSearch
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Full
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings
from ripieno.testing.in_memory_journal import MemoryJournal

WORKERS = 8
MODEL_BASED, SUGGESTIONS = ("tpe", "gp", "nsga2"), 8
SAMPLED = 20  # clients per round

OUTPUTS: Mapping[str, Iterable[str]] = {
    "init": ("weights", "optimizer"),
    "gradient": ("gradient",),
    "aggregate": ("weights", "optimizer"),
    "partition": ("partition",),
    "local_update": ("update", "client"),
    "combine": ("weights", "server"),
    "trial": ("weights", "optimizer"),
    "merge": ("weights",),
    "cosines": ("cosines",),
    "evaluate": (),
}


def execute(work: Work, train_samples: int) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    """Return a well-formed result for any work item, without computing anything."""
    quality = hash_to_uniform(7, work.id)
    metrics = {
        "samples": 10.0,
        "weight": 10.0,
        "loss": quality,
        "accuracy": quality,
        "validation_accuracy": quality,
        "norm2": 1.0,
        "learning_rate": 0.1,
        "effective_learning_rate": 0.1,
        "diverged": 0.0,
        "counted": 1.0,
        "sum_norm2": 1.0,
        "mean_norm2": 1.0,
        "train_samples": float(train_samples),
        "validation_samples": 10.0,
        "test_samples": 0.0,
    }
    if work.kind == "combine":
        updates: Any = work.params["updates"]
        metrics |= {f"lambda.{one['client']}": 0.1 for one in updates}
    return {name: Ref(f"{work.id}.{name}") for name in OUTPUTS[work.kind]}, metrics


class NoValues:
    """A value store that holds nothing."""

    def keep(self, refs: Iterable[Ref]) -> None: ...
    def persist(self, refs: Iterable[Ref]) -> None: ...
    def release(self, refs: Iterable[Ref]) -> None: ...
    def retain(self, refs: Iterable[Ref]) -> None: ...

    def checksums(self, refs: Iterable[Ref]) -> Mapping[Ref, str]:
        return {}


class NoSnapshots:
    """A snapshot policy that never takes one."""

    def save(self, entries: int, state: Json) -> Snapshot:
        raise AssertionError("no snapshot is due")


def prepare_run(
    make: Callable[[], tuple[Strategy, Quorum]], items: int, workers: int = WORKERS, train_samples: int = 0
) -> Run:
    def run() -> int:
        strategy, quorum = make()
        pool = VirtualPool(
            workers, partial(execute, train_samples=train_samples), latency=Latency(ShiftedExponential(0.7))
        )
        core = Core(strategy, quorum, workers=workers)
        Engine(core, pool, MemoryJournal(), NoValues(), NoSnapshots(), _never, [Summary()]).run()  # type: ignore[arg-type]
        return items

    return run


def _never(batch: EventBatch) -> bool:
    return False


def _training(quorum: str, rounds: int, workers: int) -> Run:
    samples = rounds * workers * 10
    settings = SyncTrainingSettings(
        batch_size=10, epochs=1.0, optimizer={"name": "sgd", "lr": 0.1}, workers=workers, evaluate_every={"rounds": 10}
    )
    return prepare_run(lambda: (SyncTraining(settings), make_quorum(quorum)), rounds * workers, workers, samples)


def _rounds(quorum: str, size: int, folder: Path) -> Run:
    return _training(quorum, size, 2)


def _workers(quorum: str, size: int, folder: Path) -> Run:
    return _training(quorum, 10, size)


def _federation(rule: str, population: int, rounds: int, cohort: int) -> Run:
    settings = FederationSettings(
        seed=7,
        rounds=Rounds(rounds, needed=cohort, sampled=cohort, evaluate_every=10),
        population=population,
        partition={"kind": "iid", "clients": population, "seed": 7},
        local={"epochs": 1, "batch_size": 5},
        optimizer={"name": "sgd", "lr": 0.1},
        rule={"name": rule},
        proxy={"split": "validation", "samples": 10},
        control="scaffold" if rule == "scaffold" else "",
    )
    if rule == "fedbuff":
        return prepare_run(lambda: (BufferedFederation(settings), First()), rounds * cohort)
    return prepare_run(lambda: (Federation(settings), Full()), rounds * cohort)


def _population(rule: str, size: int, folder: Path) -> Run:
    """Prepare a fixed number of rounds with few clients each; for SCAFFOLD, enough to reach most clients."""
    return _federation(rule, size, max(50, 2 * size // SAMPLED) if rule == "scaffold" else 50, SAMPLED)


def _clients_per_round(rule: str, size: int, folder: Path) -> Run:
    return _federation(rule, 4 * size, 3, size)


def _federated_rounds(size: int, folder: Path) -> Run:
    return _federation("fedlaw", 40, size, 4)


def _trials(searcher: str, trials: int, workers: int) -> Run:
    plan = TrialPlan(TrialSettings({"name": "sgd", "lr": 0.1}, batch_size=10), "accuracy", "max")
    settings = SearchSettings(plan, trials=trials, epochs=9.0, top=3, seeds=2, keep=8)
    space = Space((Parameter("optimizer.lr", Float(0.01, 10.0, log=True)),))
    return prepare_run(
        lambda: (TrialSearch(settings, SEARCHERS[searcher](Scope(space, 3, trials, 9.0))), First()), trials, workers
    )


def _search(searcher: str, size: int, folder: Path) -> Run:
    return _trials(searcher, size, WORKERS)


def _suggestions(name: str, size: int, folder: Path) -> Run:
    """Prepare a few suggestions after `size` trials. All come from the model, and none from its random phase."""
    space = Space(tuple(Parameter(f"x{number}", Float(0.0, 1.0)) for number in range(4)))
    scope = Scope(space, 3, 2 * size + WORKERS + SUGGESTIONS, 1.0)
    searcher = SEARCHERS[name](scope)
    state = searcher.state

    def score(trial: int) -> float:
        return float(hash_to_uniform(7, trial) / 20 - sum((x - 0.4) ** 2 for x in state.configs[trial].values()))

    def run(count: int = SUGGESTIONS) -> int:
        for _ in range(count):
            oldest = len(state.configs) - WORKERS
            searcher.told(oldest, score(oldest))
            searcher.next()
        return count

    state.configs = [dict(scope.config(trial)) for trial in range(size + WORKERS)]
    state.scores = [*map(score, range(size)), *[None] * WORKERS]
    state.running = WORKERS
    run(1)  # imports, and the first pass over all trials
    return run


def _describe_search(searcher: str) -> Loop:
    prepare = _suggestions if searcher in MODEL_BASED else _search
    return Loop(f"trials, {searcher}", partial(prepare, searcher), WHY.get(searcher, ""))


def _search_workers(size: int, folder: Path) -> Run:
    return _trials("random", 2 * size, size)


def _merge(recipe: str, size: int, folder: Path) -> Run:
    methods = [MethodChoice(recipe)]
    settings = MergeSettings(methods, [(f"model {number}", {}) for number in range(size)])
    return prepare_run(lambda: (MergeStrategy(settings), Full()), size)


def _candidates(size: int, folder: Path) -> Run:
    methods = [MethodChoice("task_arithmetic", {"alpha": number / size}) for number in range(size)]
    return prepare_run(
        lambda: (MergeStrategy(MergeSettings(methods, [("a", {}), ("b", {})], with_base=True)), Full()), size
    )


HISTORY = "each suggestion reads the earlier trials, up to the newest 275"
PBT = "the population is ranked for every segment; it is only as large as the pool"
GP = "a Gaussian process is fitted to the earlier trials, up to the newest 75 and the best 25"
WHY = {"tpe": HISTORY, "nsga2": HISTORY, "gp": GP, "pbt": PBT}
SOUP = "a greedy soup averages all its members again for each candidate"

ENGINE = (
    *(Loop(f"rounds of train, {quorum}", partial(_rounds, quorum)) for quorum in ("full", "dynamic")),
    *(Loop(f"workers of train, {quorum}", partial(_workers, quorum)) for quorum in ("full", "dynamic")),
    Loop("rounds of federate", _federated_rounds),
    *(Loop(f"clients in all, {rule}", partial(_population, rule)) for rule in ("fedavg", "fedbuff", "scaffold")),
    *(Loop(f"clients of a round, {rule}", partial(_clients_per_round, rule)) for rule in ("fedavg", "fedbuff")),
    *map(_describe_search, SEARCHERS),
    Loop("workers of search", _search_workers),
    Loop("sources of merge, uniform", partial(_merge, "uniform")),
    Loop("sources of merge, greedy soup", partial(_merge, "greedy_soup"), SOUP),
    Loop("candidates of merge", _candidates),
)
