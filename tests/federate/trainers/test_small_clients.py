"""Clients with one sample or none are excluded with a reason, unless they can train."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.federate.strategy.settings_and_metrics import FederationSettings, Rounds
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error, make_executor
from ripieno.trainers import Context, Split, Task, run_kind
from ripieno.trainers.errors import ClientTooSmall
from ripieno.trainers.operations import Outputs

SAMPLES = 9


class Small(Task):
    """Nine samples. With `batch_norm`, the model cannot train on one."""

    samples = SAMPLES

    def model(self, batch_norm: bool = True) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4) if batch_norm else nn.Identity(), nn.Linear(4, 2))

    def data(self, split: Split) -> Dataset[Any]:
        generator = torch.Generator().manual_seed(1)
        count = self.samples if split is Split.TRAIN else SAMPLES
        return TensorDataset(torch.randn(count, 3, generator=generator), torch.arange(count) % 2)


def update(task: Task, simulated: Any, **more: Any) -> Outputs:
    context = Context(task, seed=1).for_work(1)
    model = {"batch_norm": more.pop("batch_norm", True)}
    weights = run_kind("init", {}, {"model": model, "splits": ["validation"]}, context)[0]["weights"]
    params = {
        "client": "north",
        "simulated": simulated,
        "epochs": 1,
        "batch_size": 4,
        "optimizer": {"name": "sgd", "lr": 0.1},
        "model": model,
        **more,
    }
    return run_kind("local_update", {"weights": weights}, params, context)


ALONE = {"number": 0, "partition": {"kind": "iid", "clients": SAMPLES, "seed": 1}}


def test_a_client_whose_single_sample_is_untrainable_is_named() -> None:
    with pytest.raises(ClientTooSmall, match=r"client north .* one training sample, and this model cannot .*Expected"):
        update(Small(), ALONE)


def test_a_client_with_one_sample_trains_on_it_where_the_model_can() -> None:
    _, metrics = update(Small(), ALONE, batch_norm=False)
    assert (metrics["samples"], metrics["steps"]) == (1, 1)


def test_a_site_without_samples_is_named() -> None:
    task = Small()
    task.samples = 0
    with pytest.raises(ClientTooSmall, match="client north cannot take part: it has no training samples") as raised:
        update(task, None)
    assert classify_error(raised.value).cause is Cause.UNFIT


@pytest.mark.parametrize(("drop_last", "steps", "weight"), [(False, 2, 9), (True, 2, 8)])
def test_the_last_sample_joins_the_batch_before_or_is_left_out(drop_last: bool, steps: int, weight: float) -> None:
    _, metrics = update(Small(), None, drop_last=drop_last)
    assert (metrics["samples"], metrics["steps"]) == (SAMPLES, steps)
    assert metrics.get("weight", metrics["samples"]) == weight


def test_a_federation_continues_without_clients_that_are_too_small() -> None:
    """Five clients share nine samples, so one has a single sample."""
    values = MemoryValues()
    settings = FederationSettings(
        seed=1,
        rounds=Rounds(4, needed=5, sampled=5),
        population=5,
        partition={"kind": "iid", "clients": 5, "seed": 1},
        local={"epochs": 1, "batch_size": 4, "drop_last": False},
        optimizer={"name": "sgd", "lr": 0.1},
        rule={"name": "fedavg"},
        proxy={"split": "validation", "samples": 2},
        model={"batch_norm": True},
    )
    federation = Federation(settings)
    core, pool = Core(federation, make_quorum("full")), InlinePool(2, make_executor(values, Context(Small(), 1)))
    rows = []
    while not core.finished:
        actions = core.handle(pool.wait(core.deadline_s))
        pool.cancel(actions.cancel)
        pool.submit(actions.submit)
        rows.extend(actions.rows)
    assert [row.metrics["counted"] for row in rows if "counted" in row.metrics] == [4.0] * 4
    ((title, text),) = federation.excluded.rows()
    assert (title, text[:9]) == ("left out", "client 4,")
    assert "once: client 4 cannot take part: the client has only one training sample" in text
