"""Tracking URIs that need an MLflow plug-in. No test reaches a hosted service."""

import json
from importlib.metadata import entry_points
from pathlib import Path

import pytest
import structlog
from mlflow import MlflowClient
from typer.testing import CliRunner

from ripieno.orchestrator.cli import app
from tests.support.hosted_mlflow import AZURE, SAGEMAKER, install_plugin
from tests.support.tracked_runs import only_run

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    if entry_points(group="mlflow.tracking_store").names & {"arn", "azureml"}:
        pytest.skip("a real plug-in is installed, which would contact its service")
    monkeypatch.chdir(tmp_path)
    yield
    structlog.reset_defaults()


def train(uri):
    section = {"workers": 1, "epochs": 1, "registered_as": "digits@best"}
    spec = {"task": "tests.support.logging_task:Buggy", "train": section, "tracking": {"uri": uri}}
    Path("spec.json").write_text(json.dumps(spec))
    return CliRunner().invoke(app, ["run", "spec.json", "--debug", "--name", "a"])


def test_an_installed_plugin_passes_the_checks(tmp_path, monkeypatch):
    install_plugin(tmp_path / "host", monkeypatch)
    result = CliRunner().invoke(app, ["run", "--check", "--json", "--set", f"tracking.uri={SAGEMAKER}", "--", "true"])
    plan = json.loads(result.stdout)
    assert (plan["tracking_uri"], plan["warnings"]) == (SAGEMAKER, [])


@pytest.mark.soak
@pytest.mark.parametrize("uri", [SAGEMAKER, AZURE], ids=["arn", "azureml"])
def test_a_run_is_logged_and_registered_through_a_plugin(uri, tmp_path, monkeypatch):
    store = install_plugin(tmp_path / "host", monkeypatch)
    result = train(uri)
    assert (result.exit_code, "tracking_unavailable" in result.output) == (0, False), result.output
    client = MlflowClient(store, store)
    assert client.get_model_version_by_alias("digits", "best").run_id == only_run(client, "ripieno").info.run_id
    assert not Path("mlflow.db").exists()
    assert "digits/1" in CliRunner().invoke(app, ["delete", "a"]).output, "the registry can be read"


@pytest.mark.parametrize(
    ("uri", "package"), [(SAGEMAKER, "sagemaker-mlflow"), pytest.param(AZURE, "azureml-mlflow", marks=pytest.mark.soak)]
)
def test_a_missing_plugin_is_named(uri, package):
    result = train(uri)
    assert (result.exit_code, f"pip install {package}" in result.stderr) == (2, True), result.output
    assert not Path("runs").exists()


@pytest.mark.soak
def test_a_plugin_that_does_not_load_is_named(tmp_path, monkeypatch):
    install_plugin(tmp_path / "host", monkeypatch, "half_installed")
    result = train(SAGEMAKER)
    assert (result.exit_code, "half_installed" in result.stderr) == (2, True), result.output
