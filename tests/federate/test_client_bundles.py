"""By default, clients share work items where that is faster, and get the same bits as alone."""

import pytest
import torch
from torch import nn

import ripieno
from ripieno.orchestrator.engine.core.messages import Counts
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.federate.strategy.client_bundling import BUNDLE
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context
from tests.support.digits_task import Digits
from tests.support.own_training_tasks import OneStep

pytestmark = pytest.mark.integration


class Convolutional(Digits):
    def model(self):
        layers = [nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Dropout(0.2), nn.Flatten(), nn.Linear(72, 10)]
        return nn.Sequential(nn.Flatten(), nn.Unflatten(1, (1, 8, 8)), *layers)


class Failing(OneStep):
    def fit_client(self, model, data):
        client = ripieno.get_federated_client()
        if int(client.id) % 3 == 0 and client.round == 2:
            raise OSError("no such file")
        return super().fit_client(model, data)


def federate(task, faults=None, **options):
    """Return the weights, the rounds' metrics, the excluded clients and the kinds of the clients' work."""
    options = {"clients": 12, "rounds": 3, "aggregation": "fedavg", "partition": "quantity", **options}
    core = build_core(Spec.model_validate({"task": "given:Task", "federate": options}), ready=True)
    values = MemoryValues()
    execute = make_executor(values, Context(task(), 0))
    pool = VirtualPool(options["workers"], execute, seed=0, latency=Latency(Constant(0.001)), faults=faults)
    rows = []
    kinds = set()
    for _, actions in run_event_loop(core, pool):
        rows += [row for row in actions.rows if "round" in row.metrics]
        kinds |= {item.work.kind for item in actions.submit if item.work.counts is Counts.QUORUM}
    return values.get(core.strategy.model.weights), rows, core.strategy.excluded.times, kinds


@pytest.mark.parametrize(
    ("task", "options"),
    [
        (Convolutional, {"clients_per_round": 9}),
        (Digits, {"aggregation": "scaffold", "local": {"steps": 2, "optimizer": {"name": "sgd", "lr": 0.1}}}),
        (Digits, {"aggregation": "fedawa", "personal": ["*.bias"]}),
        (Failing, {"own_training": True}),
    ],
)
def test_bundles_change_neither_weights_nor_metrics(task, options):
    weights, rows, excluded, kinds = federate(task, workers=2, together=1, **options)
    assert BUNDLE not in kinds
    assert bool(excluded) == (task is Failing)
    for workers, faults in ((1, None), (3, Faults(duplicate=0.2, crash=0.05))):
        bundled = federate(task, faults, workers=workers, **options)
        torch.testing.assert_close(bundled[0], weights, rtol=0, atol=0)
        assert bundled[1:3] == (rows, excluded)
        assert BUNDLE in bundled[3]
