"""A worker that cannot load the task or find its GPU reports the reason for each work item."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.cluster.launchers import Member
from ripieno.orchestrator.engine.core.messages import Cause, Place
from ripieno.orchestrator.runtime.workers.worker_main_loop import ENTRY, WorkerSettings
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.testing.local_launcher import LocalProcesses
from tests.contract.test_pools import History, work
from tests.support.fork_server import get_fork_server
from tests.support.remote_pool import OwnedPool

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("device", "message", "where"),
    [
        ("cpu", "KeyError: 'width'", 'broken_task.py", line 2'),
        ("cuda", "RuntimeError: this worker reserved a GPU", "worker_process_setup.py"),
    ],
)
def test_a_workers_setup_error_is_the_failure_of_each_work_item(
    tmp_path: Path, device: str, message: str, where: str
) -> None:
    (tmp_path / "broken_task.py").write_text("import torch\nWIDTH = {}['width']\n")
    pool = OwnedPool(tmp_path / "shared", launcher=LocalProcesses(get_fork_server()))
    training = TaskSettings("broken_task:Task", seed=0, folders=(str(tmp_path),), device=device)
    settings = WorkerSettings(pool.endpoint, "worker-0", training=training)
    pool.set_members([Member("worker-0", ENTRY, settings.to_json(), environment={"CUDA_VISIBLE_DEVICES": ""})])
    history = History(pool)
    try:
        for number in range(2):
            history.give(work(number)._replace(place=Place("worker-0")))
        history.until(lambda: len(history.results) == 2)
    finally:
        pool.close()
    for result in history.results:
        assert result.failure is not None
        assert result.failure.cause is Cause.USER_ERROR
        assert result.failure.message.startswith(message)
        assert where in result.failure.traceback
