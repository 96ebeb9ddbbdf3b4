"""MLflow is absent, hangs, fails or returns: the engine's loop never blocks, and the record catches up.

Each loop below must run to its end while the server is in its faulty state.
"""

from __future__ import annotations

import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Row
from ripieno.orchestrator.runtime.result_files.run_id_file import load_identity
from ripieno.orchestrator.tracking import Destination, FinalRecord, Tracker
from ripieno.orchestrator.tracking.mlflow_tracker import HAND_OVER_ENTRIES, LOG
from tests.support.mlflow_server import MlflowServer
from tests.support.tracked_runs import (
    History,
    expected_points,
    only_run,
    plain_rounds,
    started,
    stored_points,
    track,
    until,
)

pytestmark = pytest.mark.integration


PATIENCE_S = 100.0  # per wait; the machine may be busy


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "runs" / "r-1"
    folder.mkdir(parents=True)
    return folder


def rounds(part: int) -> History:
    """Return enough rounds to be handed to the writer immediately."""
    return plain_rounds(part * HAND_OVER_ENTRIES + 1, (part + 1) * HAND_OVER_ENTRIES)


def failed_attempts(folder: Path) -> int:
    """Count the failures in the writer's log."""
    return (folder / LOG).read_text().count("attempt_failed")


@pytest.mark.usefixtures("forked_writers")
def test_tracking_survives_a_server_that_is_absent_hangs_dies_and_returns(tmp_path: Path, folder: Path) -> None:
    server = MlflowServer(tmp_path)
    tracker = Tracker.start(started(), folder, Destination(server.uri, "experiment"))
    track(tracker, rounds(0))  # absent
    server.start()
    try:
        until(server.healthy, PATIENCE_S)
        client = MlflowClient(server.uri)

        def latest_step() -> int:
            """Return the server's last step, or 0 if it has none or does not answer."""
            run_id = load_identity(folder, server.uri)
            history = client.get_metric_history(run_id, "loss") if run_id else []
            return max((metric.step for metric in history), default=0)

        until(lambda: latest_step() > 0, PATIENCE_S)

        failures = failed_attempts(folder)
        server.signal(signal.SIGSTOP)
        track(tracker, rounds(1))  # hanging
        until(lambda: failed_attempts(folder) > failures, PATIENCE_S)
        server.signal(signal.SIGCONT)
        until(lambda: latest_step() > HAND_OVER_ENTRIES, PATIENCE_S)

        server.stop()
        track(tracker, rounds(2))  # dead
        server.start()
        report = tracker.finish(FinalRecord("done"), PATIENCE_S)
        assert report.complete, report.message
        run = only_run(client, "experiment")
        assert run.info.run_id == report.mlflow_run_id
        assert run.info.status == "FINISHED"
        expected = [point for part in range(3) for point in expected_points(rounds(part))]
        assert stored_points(client, run.info.run_id) == sorted(expected)
    finally:
        server.stop()


@contextmanager
def failing_server() -> Iterator[str]:
    """Answers everything with 500."""

    class Failing(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length") or 0))
            self.send_error(500)

        do_POST = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Failing)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.usefixtures("forked_writers")
def test_a_server_that_always_fails_is_reported_at_the_end_with_the_fix(folder: Path) -> None:
    with failing_server() as uri:
        tracker = Tracker.start(started(), folder, Destination(uri, "experiment"))
        track(tracker, rounds(0))
        until(lambda: failed_attempts(folder), PATIENCE_S)
        report = tracker.finish(FinalRecord("done"), timeout_s=5.0)
    assert not report.complete
    assert report.mlflow_run_id is None
    assert uri in report.message
    assert "500" in report.message
    assert "ripieno track sync r-1" in report.message


@pytest.mark.usefixtures("forked_writers")
def test_waiting_for_an_unresponsive_server_respects_the_timeout(folder: Path) -> None:
    with closing(socket.socket()) as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        uri = f"http://127.0.0.1:{silent.getsockname()[1]}"
        tracker = Tracker.start(started(), folder, Destination(uri, "experiment"))
        connection, _ = silent.accept()  # the writer is now waiting for an answer
        with closing(connection):
            track(tracker, rounds(0))
            report = tracker.finish(FinalRecord("done"), timeout_s=0.5)
    assert not report.complete
    assert "ripieno track sync r-1" in report.message


def test_without_mlflow_a_run_continues_untracked(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "mlflow.py").write_text("raise ModuleNotFoundError('No module named mlflow')")
    monkeypatch.syspath_prepend(folder)
    tracker = Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "experiment"))
    track(tracker, rounds(0))
    until(lambda: failed_attempts(folder), PATIENCE_S)
    report = tracker.finish(FinalRecord("done"), timeout_s=5.0)
    assert not report.complete
    assert "No module named mlflow" in report.message


@pytest.mark.usefixtures("forked_writers")
def test_unsendable_data_does_not_raise(folder: Path) -> None:
    tracker = Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "experiment"))
    row = Row(1, {"loss": object()})  # type: ignore[dict-item]
    for _ in range(HAND_OVER_ENTRIES):
        tracker.observe(EventBatch(0.0, ()), Actions((), (), rows=[row]))
    report = tracker.finish(FinalRecord("done", {"loss": object()}), timeout_s=10.0)  # type: ignore[dict-item]
    assert not report.complete
    assert "could not be sent" in report.message


def test_without_a_writer_a_run_continues_untracked(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(folder / "no-such-python"))
    tracker = Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "experiment"))
    track(tracker, rounds(0))
    report = tracker.finish(FinalRecord("done"), timeout_s=60.0)
    assert not report.complete
    assert "no-such-python" in report.message


def test_a_run_continues_untracked_when_its_writer_dies(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/false")
    tracker = Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "experiment"))
    for part in range(3):
        track(tracker, rounds(part))
    report = tracker.finish(FinalRecord("done"), timeout_s=60.0)
    assert not report.complete


def test_a_blocked_writer_loses_metrics_but_does_not_slow_the_run(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "deaf").write_text("#!/bin/sh\nexec sleep 600\n")
    (folder / "deaf").chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(folder / "deaf"))
    tracker = Tracker.start(started(), folder, Destination("http://127.0.0.1:1", "experiment"))
    history = rounds(0)
    for _ in range(300):  # more than the pipe and the outbox hold
        track(tracker, history)
    report = tracker.finish(FinalRecord("done"), timeout_s=0.5)
    assert not report.complete
    assert "entries dropped" in report.message
