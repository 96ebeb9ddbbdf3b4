"""Runs on worker processes that are late, die or hang equal their replay bit for bit."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Actions, Cause, Counts, EventBatch, Left
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.digits_runs import digits_spec
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


class ObservedRun:
    """A run on local processes that records its workers' events."""

    def __init__(self, paced: Path | None = None) -> None:
        """The file `paced` is removed once three workers were used, and one of them is then killed."""
        self.processes, self.paced = LocalProcesses(get_fork_server()), paced
        self.departures: list[Left] = []
        self.used: set[str] = set()

    def open_pool(self, started: Started, spec: Spec, values: SharedFolder) -> Pool:
        return open_remote_pool(started, spec, values, self.processes)

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        self.departures += [event for event in batch.events if isinstance(event, Left)]
        self.used.update(
            completed.result.worker for completed in actions.completed if completed.work.counts is Counts.QUORUM
        )
        if self.paced is not None and len(self.used) == 3:
            os.kill(self.processes.pids()["worker-0"], signal.SIGKILL)
            self.paced.unlink()
            self.paced = None

    def run(self, spec: Spec) -> Outcome:
        outcome = start(spec, open_pool=self.open_pool, observers=[self])
        assert outcome.outcome == "done", outcome.reason
        again = replay(outcome.folder)
        assert again.same
        assert again.weights_sha256 == outcome.weights_sha256 != ""
        return outcome


def with_task(spec: Spec, task: str, **times: Any) -> Spec:
    changed = {**spec.model_dump(mode="json"), "task": f"tests.support.digits_task:{task}", "times": times}
    return Spec.model_validate(changed)


def test_a_run_starts_with_its_minimum_workers_and_uses_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paced = tmp_path / "paced"
    paced.touch()
    monkeypatch.setenv("PACED_WHILE", str(paced))
    watched = ObservedRun(paced)
    spec = digits_spec(tmp_path, workers={"min": 1, "max": 3}, epochs=5, evaluate_every={"epochs": 5})
    watched.run(with_task(spec, "PacedDigits"))
    assert watched.used == {"worker-0", "worker-1", "worker-2"}
    assert [left.worker for left in watched.departures] == ["worker-0"]


def test_a_worker_that_hangs_in_user_code_is_killed_and_the_run_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hang = tmp_path / "hang"
    hang.touch()
    monkeypatch.setenv("HANG_ONCE", str(hang))
    watched = ObservedRun()
    watched.run(with_task(digits_spec(tmp_path, workers=2, epochs=4), "HangingDigits", hard_deadline_s=10.0))
    assert {left.cause for left in watched.departures} == {Cause.TIMEOUT}
    assert not hang.exists()
