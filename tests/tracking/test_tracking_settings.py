"""The user's MLflow variables and the options of `track sync`, with real MLflow stores and a stand-in catalog."""

import json
from contextlib import ExitStack
from pathlib import Path

import mlflow
import numpy as np
import pandas as pd
import pytest
import structlog
import torch
from mlflow import MlflowClient
from safetensors.torch import load_file
from typer.testing import CliRunner

from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.storage.mlflow_uris import choose_registry
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.client.submission import draft_runs, prepare_submission
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import RUN_SPEC, STORED_RUN, Call
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_models
from ripieno.orchestrator.runtime.result_files.run_id_file import load_identity
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.access_problems import TrackingRefused
from ripieno.orchestrator.tracking.mlflow_preflight import check_tracking
from tests.support.mlflow_server import MlflowServer
from tests.support.tracked_runs import only_run, sqlite_uri, stored_points, until
from tests.support.unity_catalog import install_catalog

pytestmark = pytest.mark.integration


TASK = "tests.support.logging_task:Buggy"
TRACKING, REGISTRY = "MLFLOW_TRACKING_URI", "MLFLOW_REGISTRY_URI"


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mlflow.tracking._tracking_service.utils._tracking_uri", None)
    monkeypatch.setattr("mlflow.tracking._model_registry.utils._registry_uri", None)
    for name in (TRACKING, REGISTRY, "MLFLOW_EXPERIMENT_NAME"):
        monkeypatch.delenv(name, raising=False)
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()


def invoke(*words):
    return CliRunner().invoke(app, [*words])


def describe(registered_as=None, task=TASK, **tracking):
    return {"task": task, "train": {"workers": 1, "epochs": 1, "registered_as": registered_as}, "tracking": tracking}


def train(name, spec, *options):
    Path("spec.json").write_text(json.dumps(spec))
    return invoke("run", "spec.json", "--debug", "--name", name, *options)


def assert_is_model_of(run, file):
    torch.testing.assert_close(load_file(file), load_file(f"runs/{run}/model.safetensors"), rtol=0, atol=0)


@pytest.mark.parametrize("exported", ["", "http://registry", "databricks"])
@pytest.mark.parametrize("uri", ["sqlite:///a.db", "https://a", "databricks", "databricks://b", "databricks://b:c"])
def test_the_registry_is_the_one_that_mlflow_chooses(uri, exported, monkeypatch):
    monkeypatch.setenv(TRACKING, uri)
    monkeypatch.setenv(REGISTRY, exported)
    assert choose_registry(uri) == mlflow.get_registry_uri()


def test_a_registry_server_that_was_down_gets_the_model_later_from_another_shell(tmp_path, monkeypatch):
    uri = sqlite_uri(tmp_path)
    (tmp_path / "server").mkdir()
    server = MlflowServer(tmp_path / "server")
    monkeypatch.setenv(REGISTRY, server.uri)
    assert train("a", describe("digits@best")).exit_code == 1
    outcome = load_outcome(Path("runs/a"))
    assert outcome.unregistered == ("digits@best",)
    assert server.uri in outcome.reason
    assert only_run(MlflowClient(uri, uri), "ripieno").inputs.dataset_inputs, "the other records are complete"

    monkeypatch.delenv(REGISTRY)
    with ExitStack() as stack:
        server.start()
        stack.callback(server.stop)
        until(server.healthy, 120)
        assert invoke("track", "sync", "a").exit_code == 0
        assert load_outcome(Path("runs/a")).outcome == "done"
        assert not MlflowClient(uri, uri).search_registered_models()
        assert "digits/1" in invoke("delete", "a").output
        monkeypatch.setenv(TRACKING, uri)
        monkeypatch.setenv(REGISTRY, server.uri)
        assert mlflow.pytorch.load_model("models:/digits@best")(torch.zeros(2, 1, 8, 8)).shape == (2, 10)
        assert invoke("download", "models:/digits@best", "copy").exit_code == 0
        assert_is_model_of("a", "copy/model.safetensors")


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_shared_registry_serves_a_user_with_another_tracking_store(tmp_path, monkeypatch):
    monkeypatch.setenv(REGISTRY, "sqlite:///team.db")
    assert train("a", describe("digits")).exit_code == 0
    monkeypatch.delenv(REGISTRY)
    assert train("a", describe("digits"), "--resume").exit_code == 0, "the spec is still the run's"
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", None)
    (found,) = find_models("models:/digits/latest", tmp_path, "sqlite:///mine.db", "sqlite:///team.db")
    assert_is_model_of("a", found.path)
    assert not Path("mine.db").exists()
    spec = describe(uri="sqlite:///mine.db", registry_uri="sqlite:///team.db")
    assert train("b", spec, "--set", "train.start=models:/digits/1").exit_code == 0
    with pytest.raises(SourceMissing, match=r"127\.0\.0\.1:1"):
        find_models("models:/digits/1", tmp_path, sqlite_uri(tmp_path), "http://127.0.0.1:1")


@pytest.mark.soak
def test_a_stand_in_for_unity_catalog_accepts_the_model(tmp_path, monkeypatch):
    catalog = MlflowClient(sqlite_uri(tmp_path), install_catalog(tmp_path / "catalog", monkeypatch))
    monkeypatch.setenv(REGISTRY, "databricks-uc")
    result = train("a", describe("main.vision.digits@best"))
    assert result.exit_code == 0, result.output
    version = catalog.get_model_version_by_alias("main.vision.digits", "best")
    assert version.tags.items() >= {"ripieno_run": "a", "ripieno_alias": "best"}.items()
    assert_is_model_of("a", Path(version.source, "model.safetensors"))


@pytest.mark.soak
def test_the_stand_in_catalog_takes_a_table_model_once_and_protects_its_run(tmp_path, monkeypatch):
    catalog = MlflowClient(sqlite_uri(tmp_path), install_catalog(tmp_path / "catalog", monkeypatch))
    monkeypatch.setenv(REGISTRY, "databricks-uc")
    table = pd.DataFrame({"size": np.arange(200), "label": ["a", "b"] * 100})
    table.to_csv("rows.csv", index=False)
    for run in ("a", "b"):
        result = train(run, describe("main.shop.rows", "tests.support.logging_task:Table"))
        assert result.exit_code == 0, result.output
    assert invoke("track", "sync", "a").exit_code == 0
    assert dict(load_outcome(Path("runs/b")).rows)["registered"] == "models:/main.shop.rows/2"
    newest, _ = catalog.search_model_versions(order_by=["version_number DESC"])
    rows = table.drop(columns="label").head(4)
    logged = mlflow.pyfunc.load_model(catalog.search_logged_models(["1"])[0].artifact_location)
    assert mlflow.pyfunc.load_model(newest.source).predict(rows).equals(logged.predict(rows))
    assert_is_model_of("b", find_models("models:/main.shop.rows/latest", tmp_path, sqlite_uri(tmp_path))[0].path)
    assert "main.shop.rows/1" in invoke("delete", "a").output


@pytest.mark.parametrize(
    ("registry", "name", "cause"),
    [
        ("databricks-uc", "digits", "CATALOG.SCHEMA.MODEL"),
        ("databricks-uc://team", "main.my vision.digits", "CATALOG.SCHEMA.MODEL"),
        ("uc:http://127.0.0.1:1", "main.vision.digits@best", "@best"),
        ("./mlruns", "digits", "folder"),
        ("sqlite:////dev/null/registry.db", "digits", "/dev/null/registry.db"),
        pytest.param("htp://127.0.0.1:1", "digits", "htp://", marks=pytest.mark.soak),
    ],
)
def test_what_the_registry_would_refuse_is_refused_before_training(registry, name, cause, tmp_path, monkeypatch):
    install_catalog(tmp_path / "catalog", monkeypatch)
    monkeypatch.setenv(REGISTRY, registry)
    with pytest.raises(TrackingRefused, match=cause):
        check_tracking(Spec.model_validate(describe(name)), "check")
    assert not check_tracking(Spec.model_validate(describe()), "check")
    assert not Path("mlflow.db").exists()


@pytest.mark.parametrize(
    ("variable", "value", "tracking", "is_ignored"),
    [
        (TRACKING, "http://127.0.0.1:1", {}, True),
        (TRACKING, "sqlite:///mlflow.db", {}, False),
        (TRACKING, "sqlite:///a.db", {"uri": "sqlite:///b.db"}, True),
        (TRACKING, "sqlite:///a.db", {"enabled": False}, False),
        (REGISTRY, "sqlite:///a.db", {}, False),
        (REGISTRY, "sqlite:///a.db", {"registry_uri": "sqlite:///b.db"}, True),
        ("MLFLOW_EXPERIMENT_NAME", "mine", {}, True),
    ],
)
def test_an_ignored_variable_is_named(variable, value, tracking, is_ignored, monkeypatch):
    monkeypatch.setenv(variable, value)
    for entry in (RUN_SPEC, STORED_RUN):
        with structlog.testing.capture_logs() as logs:
            choose_location(Call(entry), Spec.model_validate(describe(**tracking))).warn()
        named = [f"{variable}={value}" in log["message"] for log in logs if log["event"] == "mlflow_variable_ignored"]
        assert named == [True] * (is_ignored and (entry is STORED_RUN or bool(tracking)))


@pytest.mark.parametrize(("registry", "is_sent"), [("http://127.0.0.1:1", True), ("sqlite:///laptop.db", False)])
def test_a_submission_takes_the_registry_along_if_the_cluster_can_have_it(registry, is_sent, monkeypatch, capsys):
    monkeypatch.setenv(REGISTRY, registry)
    request, _ = prepare_submission(*draft_runs({"": describe("digits")}, "run"), upload=True)
    assert json.loads(request.spec)["tracking"] == ({"registry_uri": registry} if is_sent else {})
    assert (REGISTRY in capsys.readouterr().err) is not is_sent


def test_a_run_is_sent_to_another_server_and_stays_at_the_first(tmp_path):
    first = sqlite_uri(tmp_path)
    (tmp_path / "other").mkdir()
    second = sqlite_uri(tmp_path / "other")
    assert train("a", describe("digits", "tests.support.logging_task:LogsModel")).exit_code == 0
    for uri, cause in (("http://127.0.0.1:1", "refused"), ("mlruns", "folder")):
        refused = invoke("track", "sync", "a", "--to", uri)
        assert (refused.exit_code, cause in refused.stderr) == (2, True)
    result = invoke("track", "sync", "a", "--to", "sqlite:///other/mlflow.db")
    assert result.exit_code == 0, result.output
    points = []
    for uri in (first, second):
        client = MlflowClient(uri, uri)
        run_id = only_run(client, "ripieno").info.run_id
        assert load_identity(Path("runs/a"), uri) == run_id
        points.append(stored_points(client, run_id))
        models = [client.get_logged_model(each.model_id) for each in client.get_run(run_id).outputs.model_outputs]
        assert {model.name: model.source_run_id for model in models} == {"model": run_id, "user_model": run_id}
        (version,) = client.search_model_versions()
        folder = client.get_model_version_download_uri("digits", version.version).removeprefix("file://")
        assert_is_model_of("a", Path(folder, "model.safetensors"))
    assert points[0] == points[1]
