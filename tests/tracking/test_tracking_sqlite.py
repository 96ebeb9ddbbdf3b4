"""Real runs in a real MLflow on SQLite, written by the real writer process."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import mlflow
import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.storage.code_copies import add_version, copy_folders
from ripieno.orchestrator.engine.storage.git_status import COMMIT_ENV
from ripieno.orchestrator.runtime.result_files.run_id_file import load_identity
from ripieno.orchestrator.tracking import Destination, FinalRecord, Tracker
from ripieno.orchestrator.tracking.params_and_tags import QUEUE_TAGS_ENV, encode_queue_tags, get_start_ms
from tests.support.fork_server import get_fork_server
from tests.support.forked_command import Command
from tests.support.tracked_runs import (
    expected_points,
    only_run,
    plain_rounds,
    sqlite_uri,
    started,
    stored_points,
    track,
    training,
    until,
)

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]
PATIENCE_S = 100.0  # MLflow's first start is slow on a busy machine


@pytest.fixture
def destination(tmp_path: Path) -> Destination:
    return Destination(sqlite_uri(tmp_path), "experiment")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "runs" / "r-1"
    folder.mkdir(parents=True)
    return folder


def test_a_run_is_tracked_completely_across_a_resume(
    folder: Path, destination: Destination, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = training(seed=1, faulty=True)
    half = len(history) // 2

    tracker = Tracker.start(started(), folder, destination)
    track(tracker, history[:half])
    first = tracker.finish(FinalRecord("interrupted"), PATIENCE_S)
    assert first.complete, first.message
    assert first.mlflow_run_id == load_identity(folder, destination.uri)
    client = MlflowClient(destination.uri)
    assert client.get_run(first.mlflow_run_id).info.status == "KILLED"

    queue_tags = encode_queue_tags("ann", waited_s=2.5, evictions=1, part="GPU H100")
    monkeypatch.setenv(QUEUE_TAGS_ENV, queue_tags[QUEUE_TAGS_ENV])
    monkeypatch.setenv(COMMIT_ENV, "f" * 40)
    add_version(copy_folders([str(Path.cwd())]), folder / "code")  # as the resumed engine does
    tracker = Tracker.start(started(), folder, destination)
    track(tracker, history[half - 20 :])  # events after the last snapshot are observed again
    last = history[-1][1].rows[-1].metrics
    report = tracker.finish(FinalRecord("done", {**last, "goodput": 0.8}), PATIENCE_S)
    assert report.complete, report.message
    assert report.mlflow_run_id == first.mlflow_run_id

    run = only_run(client, "experiment")
    assert (run.info.status, run.info.run_name) == ("FINISHED", "r-1")
    assert run.data.tags["ripieno.outcome"] == "done"
    assert run.data.tags["ripieno.dirty"] == "true"
    assert run.data.tags["ripieno.commits"] == f"{started().commit} {'f' * 40}"
    logged = [
        run.data.tags[name]
        for name in ("mlflow.user", *(f"ripieno.{name}" for name in ("waited_s", "evictions", "placed_on")))
    ]
    assert logged == ["ann", "2.5", "1", "GPU H100"], "as recorded by the queue"
    assert run.data.params["train.optimizer.lr"] == "0.05"
    assert run.data.params["storage"] == "s3://bucket"
    assert "secret" not in mlflow.artifacts.load_text(f"{run.info.artifact_uri}/spec.json")
    assert [file.path for file in client.list_artifacts(run.info.run_id)] == ["code", "spec.json"]
    assert run.info.artifact_uri.startswith((folder.parent.parent / "mlartifacts").as_uri())
    stored = stored_points(client, run.info.run_id)
    whole = set(expected_points(history))
    missing = whole - set(stored)
    assert set(stored) - whole == {point for point in stored if point.key == "goodput"}
    assert len({point.step for point in missing}) <= 2  # spans that no engine saw completely
    assert all("/" in point.key for point in missing)
    assert len(stored) == len(whole) - len(missing) + 1
    assert [point.value for point in stored if point.key == "goodput"] == [0.8]


def test_an_engine_that_observed_no_rounds_logs_the_final_metrics_at_their_original_steps(
    folder: Path, destination: Destination
) -> None:
    """The previous engine was killed after its last event batch, so this one only has to report."""
    final = FinalRecord("done", {"loss": 0.5}, figures={"run/goodput": 0.8}, measured={"loss": (2.5, 7)})
    for _ in range(2):
        assert Tracker.start(started(), folder, destination).finish(final, PATIENCE_S).complete
    client = MlflowClient(destination.uri)
    stored = stored_points(client, only_run(client, "experiment").info.run_id)
    assert [(point.key, point.value, point.step) for point in stored] == [("loss", 0.5, 7), ("run/goodput", 0.8, 7)]
    assert {point.timestamp_ms - get_start_ms(started()) for point in stored} == {2500}


def test_concurrent_runs_create_one_shared_database(tmp_path: Path, destination: Destination) -> None:
    (tmp_path / "mlflow.db").unlink()
    trackers = []
    for number in range(3):
        folder = tmp_path / "runs" / f"r-{number}"
        folder.mkdir(parents=True)
        trackers.append(Tracker.start(started(folder.name), folder, destination))
    for tracker in trackers:
        track(tracker, plain_rounds(1, 3))
    reports = [tracker.finish(FinalRecord("done"), PATIENCE_S) for tracker in trackers]
    assert all(report.complete for report in reports), reports
    client = MlflowClient(destination.uri)
    for report in reports:
        assert report.mlflow_run_id is not None
        assert stored_points(client, report.mlflow_run_id) == sorted(expected_points(plain_rounds(1, 3)))


def test_sync_sends_missing_records_without_duplicates(folder: Path, destination: Destination) -> None:
    history = plain_rounds(1, 2500)
    tracker = Tracker.start(started(), folder, destination)
    track(tracker, history[:300] + history[900:1400])
    assert tracker.finish(FinalRecord("failed"), PATIENCE_S).complete

    tracker = Tracker.catch_up(started(), folder, destination, PATIENCE_S)
    track(tracker, history)
    report = tracker.finish(FinalRecord("done", {"loss": 1 / 2500}), PATIENCE_S)
    assert report.complete, report.message
    client = MlflowClient(destination.uri)
    run = only_run(client, "experiment")
    assert run.info.status == "FINISHED"
    assert stored_points(client, run.info.run_id) == sorted(expected_points(history))


def engine(argument: str) -> None:
    """An engine that hangs after logging. `argument` is JSON with the run's folder and MLflow's address."""
    folder, uri = json.loads(argument)
    tracker = Tracker.start(started(), Path(folder), Destination(uri, "experiment"), get_fork_server())
    track(tracker, plain_rounds(1, 1000))
    print("seen", flush=True)
    signal.pause()


def test_records_handed_to_the_writer_survive_a_killed_engine(folder: Path, destination: Destination) -> None:
    argument = json.dumps([str(folder), destination.uri])
    with Command(f"{__name__}:engine", argument, output=folder / "said", folder=folder) as killed:
        until(lambda: killed.read_output() == "seen\n", PATIENCE_S)
        until(lambda: load_identity(folder, destination.uri), PATIENCE_S)
    client = MlflowClient(destination.uri)
    run_id = load_identity(folder, destination.uri)
    until(lambda: client.get_run(run_id).info.status == "KILLED", PATIENCE_S)
    assert client.get_run(run_id).data.tags["ripieno.outcome"] == "abandoned"
    assert stored_points(client, run_id) == sorted(expected_points(plain_rounds(1, 1000)))


def test_a_run_deleted_in_mlflow_is_reported_as_missing(folder: Path, destination: Destination) -> None:
    tracker = Tracker.start(started(), folder, destination)
    run_id = until(lambda: load_identity(folder, destination.uri), PATIENCE_S)
    MlflowClient(destination.uri).delete_run(run_id)
    track(tracker, plain_rounds(1, 3))
    report = tracker.finish(FinalRecord("done"), PATIENCE_S)
    assert not report.complete
    assert "active" in report.message
    assert "ripieno track sync r-1" in report.message
