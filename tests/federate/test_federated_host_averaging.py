"""Workers on other hosts upload only the mean of their simulated clients, if the rule needs no more."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from ripieno.orchestrator.engine.core.messages import REMOTE, Actions, EventBatch, Joined, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from tests.support.digits_task import Digits

pytestmark = pytest.mark.integration


ROUNDS, CLIENTS, WORKERS = 2, 7, 2


class Stateful(Digits):
    """A model with buffers and dropout, which `together` does not reproduce."""

    def model(self) -> nn.Module:  # type: ignore[override]
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 10))


class OtherHostsPool(InlinePool):
    def wait(self, deadline_s: float | None) -> EventBatch:
        batch = super().wait(deadline_s)
        events = (one._replace(labels={REMOTE: "true"}) if isinstance(one, Joined) else one for one in batch.events)
        return batch._replace(events=tuple(events))


class Uploads(list[Work]):
    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.extend(one.work for one in actions.submit if one.work.kind.endswith("_update"))


def run(state: Path, pool: type[InlinePool], **options: Any) -> tuple[Outcome, int]:
    """Return the outcome and the number of uploaded models."""
    federate = {
        "workers": WORKERS,
        "clients": CLIENTS,
        "rounds": ROUNDS,
        "evaluate_every": {"rounds": ROUNDS},
        "aggregation": "fedavg",
        "partition": {"dirichlet": {"alpha": 2.0}},
        "local": {"epochs": 1, "batch_size": 32, "drop_last": True, "optimizer": {"name": "sgd", "lr": 0.1}},
        **options,
    }
    common = {"state": str(state), "tracking": {"enabled": False}}
    spec, uploads = Spec.model_validate({"task": f"{__name__}:Stateful", "federate": federate, **common}), Uploads()
    outcome = start(
        spec,
        open_pool=lambda started, spec, folder: pool(WORKERS, LocalTask(spec).execute(SharedValues(folder))),
        observers=[uploads],
    )
    assert outcome.outcome == "done", outcome.reason
    return outcome, len(uploads)


@pytest.mark.parametrize("options", [{}, {"draw": {"by": "samples"}, "clients_per_round": 5}])
def test_host_side_averaging_matches_separate_updates(tmp_path: Path, options: dict[str, Any]) -> None:
    (local, separate), (remote, averaged) = (run(tmp_path, pool, **options) for pool in (InlinePool, OtherHostsPool))
    assert averaged == ROUNDS * WORKERS < separate
    models = (load_file(outcome.folder / "model.safetensors") for outcome in (local, remote))
    torch.testing.assert_close(*models, rtol=0, atol=1e-5)
    assert remote.metrics == pytest.approx(local.metrics, abs=1e-5)
    assert replay(remote.folder).same


@pytest.mark.parametrize("options", [{"aggregation": "median"}, {"deadline_s": 600}])
def test_updates_are_not_averaged_if_an_option_needs_each_one(tmp_path: Path, options: dict[str, Any]) -> None:
    assert run(tmp_path, OtherHostsPool, **options)[1] == ROUNDS * CLIENTS
