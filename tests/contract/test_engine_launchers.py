"""The contract of every `Engines` implementation. New ones subclass EnginesContract."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from msgspec import structs

from ripieno.orchestrator.controller.engine_processes import Engines, LocalEngines
from ripieno.orchestrator.controller.run_queue import Entry
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from tests.support.blocking_task import BLOCKING_TASK, write_blocking_task
from tests.support.fork_server import get_fork_server
from tests.support.remote_worker import wait_until

PATIENCE_S = 400.0
SPEC = {
    "task": BLOCKING_TASK,
    "train": {"workers": 1, "batch_size": 100, "epochs": 2},
    "resources": {"per_worker": {"cpu": 0.5}},
    "tracking": {"enabled": False},
}


class EnginesContract:
    @pytest.fixture
    def entry(self, tmp_path: Path) -> Entry:
        write_blocking_task(tmp_path)
        here = str(tmp_path)
        return Entry(run="run", spec={**SPEC, "state": here}, cwd=here, folder=here, kind="CPU", submitted_s=0.0)

    @pytest.mark.soak
    @pytest.mark.timeout(3 * PATIENCE_S)
    def test_a_run_is_started_stopped_and_resumed_to_completion(self, engines: Engines, entry: Entry) -> None:
        def make_entry() -> Entry:
            """Return a queue entry, as a controller would create it."""
            running = structs.replace(entry, since_s=time.time())
            pid, born_s = engines.start(running)
            noted = structs.replace(running, pid=pid, born_s=born_s)
            assert engines.alive(noted)
            return noted

        first = make_entry()
        journal = RunFolder(Path(entry.cwd) / entry.run).journal
        wait_until((journal / "segment-000002.log").exists, PATIENCE_S)
        assert engines.alive(structs.replace(first, pid=0, born_s=0.0)), "its controller died before recording the pid"
        engines.stop(first)
        wait_until(lambda: not engines.alive(first), PATIENCE_S)
        assert engines.end(first).outcome == "interrupted"
        (Path(entry.cwd) / "hold").unlink()
        second = make_entry()
        wait_until(lambda: not engines.alive(second), PATIENCE_S)
        assert engines.end(second).outcome == "done"


class TestProcesses(EnginesContract):
    @pytest.fixture
    def engines(self, ray_cluster: str, tmp_path: Path) -> Engines:
        return LocalEngines(tmp_path, get_fork_server(), ray=lambda: {"RAY_ADDRESS": ray_cluster})
