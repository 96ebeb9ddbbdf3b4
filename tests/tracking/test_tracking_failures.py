"""MLflow's refusals are reported before training, and a run that could not register its model has failed."""

import json
import os
import re
import shlex
import shutil
import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from threading import Thread

import mlflow
import pytest
import torch
from mlflow import MlflowClient
from safetensors.torch import load_file
from typer.testing import CliRunner

import ripieno
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.records.run_status import read_status
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import resume_chain, run_chain
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import mlflow_writer_connection
from ripieno.orchestrator.tracking.access_problems import TrackingRefused
from ripieno.orchestrator.tracking.mlflow_preflight import check_tracking
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool
from tests.support.forked_command import Command, start_command
from tests.support.mlflow_server import ADMIN, PASSWORD, MlflowServer
from tests.support.tracked_runs import only_run, sqlite_uri, until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.usefixtures("forked_writers")]

USER, SECRET = "MLFLOW_TRACKING_USERNAME", "MLFLOW_TRACKING_PASSWORD"
TRAIN = {"workers": 1, "epochs": 1, "batch_size": 200}


@pytest.fixture(autouse=True)
def _reset_global_uris():
    """Forget the URIs that earlier tests set, which take precedence over MLFLOW_TRACKING_URI."""
    mlflow.set_tracking_uri(None)
    mlflow.set_registry_uri(None)


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    variables = {"HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true", "AWS_DEFAULT_REGION": "us-east-1"}
    for name, value in (variables | {USER: ADMIN, SECRET: PASSWORD}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    server = MlflowServer(tmp_path_factory.mktemp("server"), login=True)
    server.start()
    try:
        until(server.healthy, 200)
        server.add_user("guest")
        yield server
    finally:
        server.stop()


@pytest.fixture(scope="module")
def gateway():
    """The URL of a server that redirects reads to a login page, and rejects uploads as S3 rejects a wrong key."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self, status, body):
            self.send_response(status)
            self.send_header("Location", "/login")
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self):
            self.answer(200 if self.path == "/login" else 302, b"<html>Sign in</html>")

        def do_PUT(self):
            self.answer(403, b"<Error><Code>InvalidAccessKeyId</Code></Error>")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as gateway:
        Thread(target=gateway.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{gateway.server_port}"
        gateway.shutdown()


def make_spec(uri, registered_as=None, experiment="ripieno", **more):
    """Return a spec, and write it to spec.json."""
    spec = {
        "task": "tests.support.digits_task:Digits",
        "train": {**TRAIN, "registered_as": registered_as},
        "tracking": {"uri": uri, "experiment": experiment},
        **more,
    }
    Path("spec.json").write_text(json.dumps(spec))
    return Spec.model_validate(spec)


def invoke(*words):
    return CliRunner().invoke(app, words)


def require_reported(uri, fix, experiment="ripieno"):
    """Assert that the problem stops a run that registers a model, and is a warning for any other."""
    with pytest.raises(TrackingRefused, match=fix):
        check_tracking(make_spec(uri, "m@best", experiment), "start")
    assert fix in check_tracking(make_spec(uri, None, experiment), "start")


def list_versions(uri, name):
    return MlflowClient(uri, uri).search_model_versions(f"name = '{name}'")


def sync_as_printed(reason):
    return invoke(*shlex.split(re.search("ripieno (track sync .*)", reason)[1]))


@pytest.mark.parametrize("password", ["", "wrong-password"])
def test_rejected_credentials_are_reported_before_training(server, monkeypatch, password):
    monkeypatch.setenv(SECRET, password)
    require_reported(server.uri, SECRET)
    make_spec(server.uri, then=[{"train": {**TRAIN, "registered_as": "m"}}])
    for flag in ("--check", "--debug"):
        result = invoke("run", "spec.json", flag)
        assert (result.exit_code, SECRET in result.stderr, "wrong-password" in result.output) == (2, True, False)
    assert not Path("runs").exists()


def test_credentials_that_only_mlflow_reads_are_accepted(server, monkeypatch):
    monkeypatch.delenv(USER)
    monkeypatch.delenv(SECRET)
    Path(".mlflow").mkdir()
    Path(".mlflow/credentials").write_text(f"[mlflow]\n{USER.lower()} = {ADMIN}\n{SECRET.lower()} = {PASSWORD}")
    assert not check_tracking(make_spec(server.uri, "m", "only checked"), "check")
    assert MlflowClient(server.uri).get_experiment_by_name("only checked") is None


def test_a_login_page_is_reported(gateway):
    require_reported(gateway, "MLFLOW_TRACKING_TOKEN")


def test_missing_permissions_are_reported_and_the_check_changes_nothing(server, monkeypatch):
    client = MlflowClient(server.uri, server.uri)
    id_ = client.create_experiment("theirs")
    client.create_registered_model("their-model")
    assert not check_tracking(make_spec(server.uri, "their-model", "theirs"), "start")
    assert client.get_experiment(id_).tags == client.get_registered_model("their-model").tags == {}
    monkeypatch.setenv(USER, "guest")
    require_reported(server.uri, "'theirs'", "theirs")
    assert not check_tracking(make_spec(server.uri, "new-model", "mine"), "start")
    with pytest.raises(TrackingRefused, match="'their-model'"):
        check_tracking(make_spec(server.uri, "their-model@best", "mine"), "start")
    assert check_tracking(make_spec(server.uri, "their-model", "mine"), "resume"), "it could never finish otherwise"


@pytest.mark.parametrize("key", ["", "wrong"])
def test_missing_artifact_credentials_are_reported(server, gateway, monkeypatch, key):
    monkeypatch.setenv("MLFLOW_S3_ENDPOINT_URL", gateway)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key)
    MlflowClient(server.uri).create_experiment(f"s3{key}", "s3://bucket/mlflow")
    require_reported(server.uri, "AWS_ACCESS_KEY_ID", f"s3{key}")


@pytest.mark.skipif(bool(find_spec("azure")), reason="Azure's client is installed")
def test_a_missing_artifact_client_is_reported(tmp_path):
    MlflowClient(sqlite_uri(tmp_path)).create_experiment("ripieno", "wasbs://a@b.blob.core.windows.net/c")
    require_reported(sqlite_uri(tmp_path), "azure-storage-blob")


def test_common_setups_and_outages_are_checked_without_another_process(server, tmp_path, monkeypatch):
    monkeypatch.delattr(mlflow_writer_connection, "_spawn_writer")
    assert not check_tracking(make_spec(None, "m"), "start")
    assert not check_tracking(make_spec(sqlite_uri(tmp_path), "m"), "start")
    until(lambda: not any(check_tracking(make_spec(server.uri, None, name), "start") for name in ("Default", "b")), 60)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert check_tracking(make_spec(f"http://127.0.0.1:{unused.getsockname()[1]}", "m"), "start")
    assert "tracking.enabled" in check_tracking(make_spec(None, "m", tracking={"enabled": False}), "start")


def test_a_resumed_run_is_checked(server, tmp_path, monkeypatch):
    monkeypatch.delenv(SECRET)
    stop = StopAfter(3)
    run_lifecycle.start(make_spec(server.uri, "m"), open_pool=open_inline_pool, name="a", observers=[stop], stop=stop)
    with start_command("resume", "a", output=tmp_path / "out", folder=tmp_path) as command:
        assert (command.wait(200), SECRET in command.read_output()) == (2, True)


def test_an_unregistered_run_has_failed_until_the_printed_command_registers_it(server, monkeypatch):
    monkeypatch.setenv(SECRET, "expired")
    outcome = run_lifecycle.start(make_spec(server.uri, "late@best", state="my runs"), open_pool=open_inline_pool)
    assert (outcome.exit_code, outcome.unregistered, outcome.model_file.exists()) == (1, ("late@best",), True)
    assert (sync_as_printed(outcome.reason).exit_code, read_status(outcome.folder).status) == (1, "failed")
    monkeypatch.setenv(SECRET, PASSWORD)
    assert [sync_as_printed(outcome.reason).exit_code for _ in range(2)] == [0, 0]
    after, (version,) = read_status(outcome.folder), list_versions(server.uri, "late")
    assert (after.status, after.outcome.mlflow_run_id) == ("done", version.run_id)
    monkeypatch.setenv("MLFLOW_TRACKING_URI", server.uri)
    mlflow.pytorch.load_model("models:/late@best")


def test_a_run_that_lost_its_disk_continues_its_mlflow_run_and_has_one_version(tmp_path, monkeypatch):
    """The backup is older than the registration, and the last steps give other weights the second time."""
    uri, stop = sqlite_uri(tmp_path), StopAfter(12)
    spec = make_spec(uri, train={"workers": 4, "epochs": 1, "quorum": {"static": {"k": 2}}, "registered_as": "m@best"})
    folder = run_lifecycle.start(spec, open_pool=make_virtual_opener(), observers=[stop], stop=stop).folder
    backup = shutil.copytree(folder, tmp_path / "new" / folder.name, ignore=shutil.ignore_patterns("mlflow*"))
    first = run_lifecycle.resume(folder, open_pool=make_virtual_opener())
    shutil.rmtree(folder)
    second = run_lifecycle.resume(backup, open_pool=open_inline_pool)
    assert (second.outcome, first.weights_sha256 != second.weights_sha256) == ("done", True)
    assert [version.run_id for version in list_versions(uri, "m")] == [first.mlflow_run_id] == [second.mlflow_run_id]
    monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
    served, saved = mlflow.pytorch.load_model("models:/m@best").state_dict(), load_file(second.model_file)
    assert all(any(torch.equal(tensor, other) for other in served.values()) for tensor in saved.values())


def block_artifacts(folder):
    """Return the URI of a database whose artifacts cannot be written while the file `store` exists."""
    (folder / "store").touch()
    MlflowClient(sqlite_uri(folder)).create_experiment("ripieno", str(folder / "store" / "artifacts"))
    return sqlite_uri(folder)


@pytest.mark.parametrize("keep_journal", ["all", "since_snapshot"])
def test_an_artifact_error_ends_the_mlflow_run_and_a_resume_needs_no_workers(tmp_path, keep_journal):
    uri = block_artifacts(tmp_path)
    spec = make_spec(uri, "m", keep_journal=keep_journal, times={"snapshot_s": 0.001})
    outcome = run_lifecycle.start(spec, open_pool=open_inline_pool)
    run = only_run(MlflowClient(uri), "ripieno")
    assert (outcome.outcome, run.info.status, "test_accuracy" in run.data.metrics) == ("failed", "FINISHED", True)
    assert outcome.unregistered == ("m",)
    Path("store").unlink()
    assert run_lifecycle.resume(outcome.folder, open_pool=None).outcome == "done"
    assert len(list_versions(uri, "m")) == 1
    assert "spec.json" in [file.path for file in MlflowClient(uri).list_artifacts(run.info.run_id)]


@pytest.mark.parametrize("repair", ["sync", pytest.param("resume", marks=pytest.mark.soak)])
def test_a_chain_runs_all_stages_and_fails_if_one_is_unregistered(tmp_path, repair):
    def run_stage(spec, run, parent):
        return run_lifecycle.start(spec, open_pool=open_inline_pool, name=run, parent=parent)

    uri = block_artifacts(tmp_path)
    outcome = run_chain(make_spec(uri, "m", then=[{"train": TRAIN}]), do=run_stage)
    assert (outcome.exit_code, outcome.done, outcome.unregistered) == (1, 2, ("m",))
    Path("store").unlink()
    repaired = sync_as_printed(outcome.reason) if repair == "sync" else resume_chain(outcome.folder, do=None)
    assert (repaired.exit_code, read_status(outcome.folder).status, len(list_versions(uri, "m"))) == (0, "done", 1)


FRAGILE = """
import os, sys
from tests.support.digits_task import Digits

class Fragile(Digits):
    def model(self):
        assert os.path.exists("fixed") or open("/proc/self/comm").read() != "mlflow writer\\n"
        return super().model()
"""


def test_the_controller_reports_refusals_and_never_trains_an_unregistered_run_again(server, tmp_path, monkeypatch):
    """The model's export fails until the file `fixed` exists."""
    monkeypatch.delenv(SECRET)
    monkeypatch.syspath_prepend(tmp_path)
    Path("fragile.py").write_text(FRAGILE)
    with Command("tests.support.forked_controller:main", '["--local"]', output=tmp_path / "log", folder=tmp_path):
        until(Path("runs/controller/access.json").exists, 200)
        client = ripieno.Client()
        make_spec(server.uri, "m")
        refused = client.wait(client.submit("spec.json"))
        assert (refused.status, SECRET in refused.why) == ("failed", True)
        make_spec(sqlite_uri(tmp_path), "m", task="fragile:Fragile")
        run = client.wait(client.submit("spec.json"))
        assert (run.status, run.deaths, run.outcome.unregistered) == ("failed", 0, ("m",))
        assert invoke("watch", run.run).exit_code == sync_as_printed(run.why).exit_code == 1
        Path("fixed").touch()
        assert sync_as_printed(run.why).exit_code == 0
        until(lambda: client.wait(run.run).status == "done", 60)
    assert len(list_versions(sqlite_uri(tmp_path), "m")) == 1
