"""An MLflow plug-in with the schemes of SageMaker and Azure ML. It stores everything in a local SQLite file."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

FOLDER = "STAND_IN_HOST"
SAGEMAKER = "arn:aws:sagemaker:eu-west-1:000000000000:mlflow-tracking-server/team"
AZURE = "azureml://127.0.0.1/mlflow/v1.0/team"


def install_plugin(folder: Path, monkeypatch: pytest.MonkeyPatch, module: str = __name__) -> str:
    """Register the plug-in for new processes, and return its database's URI."""
    from tests.support.tracked_runs import sqlite_uri

    plugin = folder / "stand_in_host-0.dist-info"
    plugin.mkdir(parents=True)
    (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: stand-in-host\nVersion: 0\n")
    groups = {"tracking_store": "open_tracking", "model_registry_store": "open_registry"}
    sections = (
        f"[mlflow.{group}]\narn = {module}:{name}\nazureml = {module}:{name}\n" for group, name in groups.items()
    )
    (plugin / "entry_points.txt").write_text("".join(sections))
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{Path(__file__).parents[2]}")
    monkeypatch.setenv(FOLDER, str(folder))
    return sqlite_uri(folder)


def open_tracking(store_uri, artifact_uri=None):
    from mlflow.store.tracking.sqlalchemy_store import SqlAlchemyStore

    return SqlAlchemyStore(_authorize(store_uri), f"{os.environ[FOLDER]}/artifacts")


def open_registry(store_uri):
    from mlflow.store.model_registry.sqlalchemy_store import SqlAlchemyStore

    return SqlAlchemyStore(_authorize(store_uri))


def _authorize(store_uri: str) -> str:
    """Like sagemaker-mlflow 0.5, take the server's name from the process's tracking URI."""
    import mlflow

    if store_uri == SAGEMAKER and mlflow.get_tracking_uri() != SAGEMAKER:
        raise ValueError(f"{mlflow.get_tracking_uri()} is not a valid ARN")
    return f"sqlite:///{os.environ[FOLDER]}/mlflow.db"
