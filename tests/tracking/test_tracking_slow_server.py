"""No record is lost if MLflow is slow or temporarily rejects the run."""

import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.storage.user_logged_data import UserLog
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import Destination, FinalRecord, Tracker
from ripieno.orchestrator.tracking.access_problems import ExperimentDeleted
from ripieno.orchestrator.tracking.mlflow_preflight import check_tracking
from tests.support.mlflow_server import MlflowServer
from tests.support.tracked_runs import only_run, plain_rounds, sqlite_uri, started, track, until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "runs/r-1").mkdir(parents=True)
    return tmp_path / "runs/r-1"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = MlflowServer(tmp_path_factory.mktemp("server"))
    server.start()
    until(server.healthy, 100)
    yield server
    server.stop()


def test_slow_uploads_are_not_retried_and_slow_requests_eventually_succeed(server, folder, monkeypatch):
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "1")
    uploads = []

    class Proxy(BaseHTTPRequestHandler):
        def forward(self):
            upstream = HTTPConnection(server.address)
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            upstream.request(self.command, self.path, body, dict(self.headers))
            answer = upstream.getresponse()
            if self.path.endswith("big.txt"):
                uploads.append(self.path)
                time.sleep(4.5)
            if self.path.endswith("runs/create"):
                time.sleep(1.3)
            self.send_response(answer.status)
            self.end_headers()
            self.wfile.write(answer.read())

        do_GET = do_POST = do_PUT = forward  # noqa: N815

    (folder / "results").mkdir()
    (folder / "results/big.txt").write_text("x")
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        tracker = Tracker.start(started(), folder, Destination(f"http://127.0.0.1:{proxy.server_port}", "slow"))
        report = tracker.finish(FinalRecord("done", artifacts=folder / "results"), 60)
        proxy.shutdown()
    assert (report.complete, len(uploads)) == (True, 1)


def test_a_deleted_experiment_is_detected_on_a_server(server):
    client = MlflowClient(server.uri)
    id_ = client.create_experiment("a b&c")

    def find_deleted(name):
        spec = Spec.model_validate(
            {"task": "a:B", "train": {"workers": 1}, "tracking": {"uri": server.uri, "experiment": name}}
        )
        try:
            check_tracking(spec, "check")
        except ExperimentDeleted as deleted:
            return deleted

    assert find_deleted("a b&c") is None
    client.delete_experiment(id_)
    assert until(lambda: find_deleted("a b&c"), 30).id == id_
    assert find_deleted("unknown") is None


def test_the_record_is_sent_once_a_deleted_experiment_is_restored(tmp_path, folder):
    destination = Destination(sqlite_uri(tmp_path), "gone")
    client = MlflowClient(destination.uri)
    id_ = client.create_experiment("gone", str(tmp_path / "artifacts"))
    client.delete_experiment(id_)
    log = UserLog(folder)
    log.add("worker-0", {"metrics": {"own@1": 2.0}, "step": 1, "ms": 5}, None)
    for value in "12":
        log.add("worker-0", {"params": {"p": value}, "tags": {"ripieno.run": "other", "t": value}}, None)
    report = Tracker.start(started(), folder, destination).finish(FinalRecord("done"), 60)
    assert not report.complete
    assert f"restore --experiment-id {id_}" in report.message
    client.restore_experiment(id_)
    tracker = Tracker.catch_up(started(), folder, destination, 60)
    track(tracker, plain_rounds(1, 2))
    report = tracker.finish(FinalRecord("done"), 60)
    data = only_run(client, "gone").data
    assert report.complete
    assert (data.metrics["own_1"], data.metrics["loss"], data.params["p"]) == (2.0, 0.5, "1")
    assert (data.tags["t"], data.tags["ripieno.run"]) == ("2", "r-1")
    assert "parameter p" in report.remark
