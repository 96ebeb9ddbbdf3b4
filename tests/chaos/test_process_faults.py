"""Seeded fault schedules on a run of real processes. `make soak` runs all faults, in other orders."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.replay.journal_replay import replay_actions
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import load
from ripieno.orchestrator.tracking.metrics_from_events import Point
from tests.support.chaos.fault_injection import INJECTORS
from tests.support.chaos.fault_schedules import MLFLOW_FAULTS, SCHEDULES, draw_schedule
from tests.support.chaos.faulty_run import FaultyRun
from tests.support.faults import Fault
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.mlflow_server import MlflowServer
from tests.support.tracked_runs import expected_points, stored_points, until

SOAK = os.environ.get("SOAK", "")
FIRST = int(SOAK or "0") % 1_000_000 * SCHEDULES
SEEDS = range(FIRST, FIRST + SCHEDULES) if SOAK else [39]  # these seeds lose results, the aggregator and the engine


@pytest.fixture(scope="module")
def mlflow_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MlflowServer]:
    server = MlflowServer(tmp_path_factory.mktemp("mlflow"))
    server.start()
    try:
        yield server
    finally:
        server.stop()


def test_the_schedules_cover_every_fault() -> None:
    assert {fault for seed in range(SCHEDULES) for fault in draw_schedule(seed)} == set(Fault) == set(INJECTORS)


@pytest.mark.soak
@pytest.mark.parametrize("seed", SEEDS, ids=lambda seed: f"seed{seed}")
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("forked_writers")
def test_no_fault_loses_journaled_records_or_leaks_resources(
    tmp_path: Path, seed: int, request: pytest.FixtureRequest
) -> None:
    faults, random = draw_schedule(seed), Random(seed)
    tracked: MlflowServer | None = None
    if set(faults) & set(MLFLOW_FAULTS):
        tracked = request.getfixturevalue("mlflow_server")
        until(tracked.healthy, 120)
    with FaultyRun(tmp_path, f"chaos-{seed}", Proxy(tracked.address) if tracked else None) as stage:
        for fault in faults:
            stage.until_more(lambda: len(stage.events()), random.randint(2, 8))
            INJECTORS[fault](stage, random)
        stage.unthrottle()
        expected = "failed" if Fault.NON_FINITE_FROM_ALL in faults else "done"
        assert stage.ended() == {"done": 0, "failed": 1}[expected], stage.read_output()
        require_as_its_replay(stage, expected)
        require_counted_once(stage)
        if tracked is not None:
            require_recorded(stage, tracked)
        for guest in stage.external_workers.values():
            guest.wait(60)  # the engine's goodbye ends it
        assert stage.list_leaks() == []


def require_as_its_replay(stage: FaultyRun, expected: str) -> None:
    outcome = load_outcome(stage.files.path)
    assert outcome is not None
    assert outcome.outcome == expected, outcome.reason
    again = replay(stage.files.path)
    assert again.differing == ()
    if expected == "done":
        assert again.weights_sha256 == again.journalled_sha256 == outcome.weights_sha256 != ""


def require_counted_once(stage: FaultyRun) -> None:
    """Each attempt has one result, whatever was sent twice."""
    attempts = Counter((event.work_id, event.attempt) for event in stage.events() if isinstance(event, Result))
    assert [attempt for attempt, times in attempts.items() if times > 1] == []


def require_recorded(stage: FaultyRun, server: MlflowServer) -> None:
    """Assert that, after a sync, MLflow has every journaled metric exactly once."""
    outcome = load_outcome(stage.files.path)
    assert outcome is not None
    assert sync_tracking(stage.files.path).complete
    batches = [record for record in stage.records() if isinstance(record, EventBatch)]
    history = []
    with suppress(RunFailed):  # the run failed too
        history.extend(replay_actions(build_core(load(stage.files.spec)), batches, get_code_version()))
    stored = Counter(map(_get_key, stored_points(MlflowClient(server.uri), outcome.mlflow_run_id)))
    wanted = Counter(map(_get_key, expected_points(history)))
    assert wanted
    assert {key: stored[key] for key in wanted} == wanted


def _get_key(point: Point) -> tuple[str, int, float]:
    return point.key, point.step, point.value
