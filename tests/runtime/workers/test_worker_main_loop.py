"""A worker's loop, over a real session in this process."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from statistics import median
from threading import Thread

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from ripieno.orchestrator.engine.core.messages import PREPARE, Cause, Failure, Ref, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Pareto
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings, work_for_engine
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from tests.support.sessions import Recorder, assignment


def test_settings_round_trip_through_json() -> None:
    endpoint = SessionCredentials("r-1", "secret", "/s", "/f", "h:1", "PEM", 0.5)
    settings = WorkerSettings(
        endpoint, "worker-0", labels={"zone": "a"}, training=TaskSettings("m:C", 7, folders=("/x",))
    )
    again = WorkerSettings.from_json(settings.to_json())
    assert again.endpoint == endpoint
    assert again.training is not None
    assert (again.training.task, tuple(again.training.folders)) == ("m:C", ("/x",))
    assert again.to_json() == settings.to_json()


def test_a_secret_is_not_printed() -> None:
    assert "hush" not in repr(WorkerSettings(SessionCredentials("r-1", "hush", "/s", "/f"), "worker-0"))


@pytest.fixture
def events() -> Recorder:
    return Recorder()


@pytest.fixture
def server(tmp_path: Path, events: Recorder) -> Iterator[SessionServer]:
    folder = SharedFolder(tmp_path / "shared", create=True)
    server = SessionServer("r-test", tmp_path / "shared", events, heartbeat_s=1.0)
    yield server
    server.close()
    folder.close()


def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    began_s = time.perf_counter()
    while time.perf_counter() - began_s < 0.01:
        pass
    if work.id == 2:
        raise WorkFailed(Failure(Cause.USER_ERROR, "KeyError: 'x'", "Traceback …"))
    return {"out": Ref(f"{work.id}.out")}, {"loss": float("inf")}


def test_an_injected_slowdown_does_not_delay_the_warm_up() -> None:
    settings = WorkerSettings(
        SessionCredentials("r-1", "", "/s", "/f"), "worker-0", slow_factor=5.0, delay=Pareto(1.5, 1.0)
    )
    assert settings.extra_s(Work(-1, 0, PREPARE, {}, {}), 4.0) == 0
    assert settings.extra_s(Work(0, 0, "gradient", {}, {}), 4.0) > 16


def test_a_slowed_worker_sleeps_and_reports_the_time(server: SessionServer, events: Recorder) -> None:
    settings = WorkerSettings(server.endpoint, "worker-0", slow_factor=4.0)
    thread = Thread(target=work_for_engine, args=(settings, lambda folder: execute))
    thread.start()
    began_s = time.perf_counter()
    events.next().peer.assign([assignment(1), assignment(2)])
    done, failed = events.next().result, events.next().result
    assert time.perf_counter() - began_s >= 0.08
    assert 0.04 <= done.computed_s < 1.0
    assert (dict(done.outputs), dict(done.metrics)) == ({"out": "1.out"}, {"loss": float("inf")})
    assert (failed.failure.cause, failed.failure.traceback) == ("user error", "Traceback …")
    server.close()
    thread.join(5)
    assert not thread.is_alive()


def test_a_delay_depends_on_the_work_item_and_not_the_worker() -> None:
    endpoint = SessionCredentials("r-1", "secret", "/s", "/f")
    first, second = (
        WorkerSettings.from_json(WorkerSettings(endpoint, name, delay=Pareto(1.5, 0.3)).to_json())
        for name in ("a", "b")
    )
    works = [Work(number, 0, "gradient", {}, {}) for number in range(2_000)]
    delays_s = [first.extra_s(work, 1.0) for work in works]
    assert delays_s == [second.extra_s(work, 9.0) for work in works]
    assert min(delays_s) >= 0.1  # a third of the mean
    assert median(delays_s) == pytest.approx(0.1 * 2 ** (1 / 1.5), rel=0.1)
