"""Whole-split metrics through every verb's strategy."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from ripieno.orchestrator.engine.components import SEARCHERS, make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import Ref, Row
from ripieno.orchestrator.engine.spaces.search_space import Float, Parameter, Space
from ripieno.orchestrator.engine.spaces.trial_settings import TrialSettings
from ripieno.orchestrator.engine.tensor_store.garbage_collection_roots import find_live_refs
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.federate.strategy.settings_and_metrics import FederationSettings, Rounds
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings, MethodChoice, Parents
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.hyperparameter_search_strategy import SearchSettings, TrialSearch
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First
from ripieno.orchestrator.train.strategy import SyncTraining, SyncTrainingSettings
from ripieno.trainers import Context, Each, Split, Task
from tests.support.invariant_checking_core import CheckedCore

SAMPLES = 2300  # three parts
SGD: dict[str, Any] = {"name": "sgd", "lr": 0.1}


class Ranking(Task):
    def model(self) -> nn.Module:
        return nn.Linear(3, 2)

    def data(self, split: Split) -> Dataset[Any]:
        rng = torch.Generator().manual_seed(len(split))
        count = 40 if split is Split.TRAIN else SAMPLES
        labels = (torch.rand(count, generator=rng) < 0.1).long()
        return TensorDataset(torch.randn(count, 3, generator=rng) + labels[:, None], labels)

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        inputs, targets = batch
        return {"scores": Each(model(inputs).softmax(dim=1)[:, 1]), "targets": Each(targets)}

    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        return {"auc": roc_auc_score(figures["targets"], figures["scores"])}


STRATEGIES: Mapping[str, Strategy] = {
    "train": SyncTraining(SyncTrainingSettings(batch_size=10, epochs=2, optimizer=SGD, best=("auc", "max"))),
    "federate": Federation(
        FederationSettings(
            seed=1,
            rounds=Rounds(2, needed=2, sampled=2),
            population=2,
            partition={"kind": "iid", "clients": 2, "seed": 1},
            local={"epochs": 1, "batch_size": 10},
            optimizer=SGD,
            rule={"name": "fedavg"},
            proxy={"split": "validation", "samples": 2},
        )
    ),
    "search": TrialSearch(
        SearchSettings(TrialPlan(TrialSettings(SGD, 10), "auc"), trials=2, epochs=1.0, top=0),
        SEARCHERS["random"](Scope(Space((Parameter("optimizer.lr", Float(0.01, 0.1)),)), 3, 2, 1.0)),
    ),
    "merge": MergeStrategy(
        MergeSettings(
            [MethodChoice("uniform")],
            parents=Parents(2, 0.0, 1.0, {**TrialSettings(SGD, 10).build_params({}), "validation": None}),
            metric="auc",
        )
    ),
}


@pytest.mark.parametrize("verb", STRATEGIES)
def test_the_reported_auc_matches_scikit_learn(verb: str) -> None:
    strategy, values, context = STRATEGIES[verb], MemoryValues(), Context(Ranking(), 1)
    core = CheckedCore(strategy, First() if verb == "search" else make_quorum("full"))
    pool, rows, alive = InlinePool(3, make_executor(values, context)), list[Row](), set[Ref]()
    while not core.finished:
        batch = pool.wait(core.deadline_s)
        alive.update(ref for event in batch.events for ref in getattr(event, "outputs", {}).values())
        actions = core.handle(batch)
        pool.submit(actions.submit)
        rows.extend(actions.rows)
        values.release(alive - find_live_refs(core))  # as the engine sweeps
        alive &= find_live_refs(core)
    assert strategy.model is not None
    figures = {name: value for row in rows for name, value in row.metrics.items()}
    model = context.model({})
    model.load(values.get(strategy.model.weights))
    inputs, targets = context.batch(Split.TEST, torch.arange(SAMPLES))
    with torch.no_grad():
        scores = model.module(inputs).softmax(dim=1)[:, 1]
    assert figures["test_auc"] == pytest.approx(roc_auc_score(targets, scores), abs=1e-12)
    assert "validation_auc" in figures or verb == "federate"
