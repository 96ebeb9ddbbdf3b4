"""A run with secure aggregation over twenty sites, with dropouts at each protocol step."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest
import torch
from torch import Tensor

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Ref, Work
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.simulated_pool import VirtualPool
from ripieno.orchestrator.federate.strategy.secure_aggregation import KINDS
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.operations.federate.secure_aggregation import SCALE
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

pytestmark = pytest.mark.integration


SITES, LEAVE = 20, 4
LENGTH = 16  # consecutive values that cannot match by accident


class SecureRunSpy:
    """Executes the work of all sites and the server. In round n, sites drop out at protocol step n.

    `clear` has the unmasked weights by round and site, which the server must not see. `sums` has the server's result by
    round.
    """

    def __init__(self, local: LocalTask, values: SharedFolder, run: Path) -> None:
        self.shared, self.run, self.folder = SharedValues(values), run, values.path
        self.execute = local.execute(self.shared)
        self.clear: dict[int, dict[str, tuple[float, Tensor]]] = {}
        self.sums: dict[int, tuple[Mapping[str, float], Tensor, Tensor]] = {}

    def __call__(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        site = str(work.params.get("client", ""))
        leaving = site in {f"worker-{number}" for number in range(LEAVE)}
        if work.kind in KINDS and KINDS.index(work.kind) == work.round - 1 and leaving:
            raise WorkFailed(Failure(Cause.LOST_WORKER, "it left"))
        if work.kind == "secure_update":
            self._note(site, work)
        outputs, metrics = self.execute(work)
        if work.kind == "secure_sum":
            assert not self._has(*(update for _, update in self.clear[work.round].values()))
            present = work.params["there"]
            assert isinstance(present, Mapping)
            weights, found = (self.shared.get(ref)[PARAMETERS] for ref in (work.inputs["weights"], outputs["update"]))
            self.sums[work.round] = present, found.clone(), weights.clone()  # type: ignore[assignment]
        return outputs, metrics

    def _note(self, site: str, work: Work) -> None:
        """Record the unmasked result of the same work, computed in separate memory."""
        plain = work._replace(kind="local_update", inputs={"weights": work.inputs["weights"]})
        outputs, metrics = self.execute(plain)
        update = self.shared.get(outputs["update"])[PARAMETERS].clone()
        assert self.clear or self._has(update), "the check does detect unmasked updates"
        self.shared.release(outputs.values())
        self.clear.setdefault(work.round, {})[site] = metrics["weight"], update

    def _has(self, *updates: Tensor) -> bool:
        """Return whether any of these byte strings is in the run's files or memory."""
        files = [file for folder in (self.run, self.folder) for file in folder.rglob("*") if file.is_file()]
        needles = [update[-LENGTH:].numpy().tobytes() for update in updates]
        return any(needle in blob for blob in map(Path.read_bytes, files) for needle in needles)


def test_the_server_learns_the_survivors_sum_and_no_single_update(tmp_path: Path) -> None:
    watched: list[SecureRunSpy] = []

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        watched.append(SecureRunSpy(LocalTask(spec, started.paths), values, tmp_path))
        return VirtualPool(SITES, watched[0], seed=1)

    federate = {
        "clients": "sites",
        "workers": SITES,
        "rounds": len(KINDS),
        "aggregation": "fedavg",
        "secure_aggregation": True,
        "local": {"batch_size": 600},
    }
    spec = {
        "task": "tests.support.digits_task:Digits",
        "federate": federate,
        "state": str(tmp_path),
        "tracking": {"enabled": False},
    }
    outcome = start(Spec.model_validate(spec), open_pool=open_pool)
    (world,) = watched
    for round_, kind in enumerate(KINDS, 1):
        present, found, before = world.sums[round_]
        assert len(present) == (SITES if kind == "secure_opening" else SITES - LEAVE)
        deltas = [
            (world.clear[round_][site][1].double() - before.double()) * weight for site, weight in present.items()
        ]
        exact = before.double() + torch.stack(deltas).sum(0) / sum(present.values())
        step = len(present) / 2 / (SCALE * sum(present.values()))
        assert float((found.double() - exact).abs().max()) <= step + 2.0**-24 * float(exact.abs().max())
    assert replay(outcome.folder).same
