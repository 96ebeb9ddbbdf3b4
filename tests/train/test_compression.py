"""Whole runs with compression replay exactly, also when residuals stay on remote workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import RESIDUAL, Ref
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.spec import Spec, Times
from ripieno.trainers import Tensors
from ripieno.trainers.weights.worker_local_tensor_placeholder import make_remote_ref
from tests.support.digits_runs import StopAfter, digits_spec, make_deterministic_pool, open_inline_pool
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


class RemoteValues(SharedValues):
    """The values of a remote worker, whose resident state exists only in this object."""

    def __init__(self, folder: SharedFolder) -> None:
        super().__init__(folder)
        self._own: dict[Ref, Tensors] = {}

    def put(self, ref: Ref, value: Tensors) -> None:
        if ref.endswith(RESIDUAL):
            self._own[ref], value = {name: tensor.clone() for name, tensor in value.items()}, make_remote_ref()
        super().put(ref, value)

    def get(self, ref: Ref) -> Tensors:
        return self._own[ref] if ref in self._own else super().get(ref)


def open_remote(started: Started, spec: Spec, values: SharedFolder) -> Pool:
    return make_deterministic_pool(
        spec.section.max_worker_count, LocalTask(spec, started.paths).execute(RemoteValues(values))
    )


@pytest.mark.parametrize("open_pool", [open_inline_pool, open_remote])
@pytest.mark.parametrize("compression", ["int4", *soak_only("int8", "top_k", "subspace")])
def test_a_stopped_run_resumes_and_equals_its_replay(tmp_path: Path, compression: str, open_pool: Any) -> None:
    """Also from a snapshot before the newest."""
    stop = StopAfter(60)
    spec = digits_spec(tmp_path, compression=compression, epochs=4).model_copy(update={"times": Times(snapshot_s=1e-9)})
    stopped = start(spec, open_pool=open_pool, observers=[stop], stop=stop)
    max((stopped.folder / "snapshots").iterdir()).unlink()
    done = resume(stopped.folder, open_pool=open_pool)
    assert done.outcome == "done"
    assert replay(done.folder).weights_sha256 == done.weights_sha256
    assert done.metrics["test_accuracy"] > 0.4  # of ten classes, after some twenty rounds
    assert " MB, 0." in dict(done.rows)["traffic"]
