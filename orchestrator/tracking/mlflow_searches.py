"""Searches for models, with the filters that every MLflow server accepts. Imports MLflow."""

from __future__ import annotations

from collections.abc import Iterator

from mlflow import MlflowClient
from mlflow.entities import LoggedModel
from mlflow.entities.model_registry import ModelVersion
from mlflow.exceptions import MlflowException

from ripieno.orchestrator.storage.mlflow_uris import DATABRICKS, SQLITE, get_scheme, is_missing_database

FINAL_MODEL = "model"
"""The name under which Ripieno logs a run's model."""

PAGE = 1000
MISSING = ("RESOURCE_DOES_NOT_EXIST", "NOT_FOUND")
"""The error codes for an object that does not exist."""


def open_registry(tracking_uri: str, registry: str) -> MlflowClient:
    """Return a client for reading a registry. It does not create a missing tracking database, as MLflow's would."""
    return MlflowClient(f"{SQLITE}:memory:" if is_missing_database(tracking_uri) else tracking_uri, registry)


def iter_versions(client: MlflowClient, name: str = "") -> Iterator[ModelVersion]:
    """Yield the versions of one registered model, or of all.

    Unity Catalog needs the name, takes no other condition, and returns versions without tags and aliases.
    """
    token = None
    while True:
        try:
            page = client.search_model_versions(f"name = '{name}'" if name else None, PAGE, page_token=token)
        except MlflowException as error:
            if name and error.error_code in MISSING:
                return
            raise
        yield from page
        if not (token := page.token):
            return


def list_logged_models(client: MlflowClient, run_id: str, name: str = "") -> list[LoggedModel]:
    """Return a run's logged models, or those with this name, the newest first."""
    run = client.get_run(run_id)
    if get_scheme(client.tracking_uri) == DATABRICKS:  # it cannot filter by the source run
        outputs = run.outputs.model_outputs if run.outputs else []
        models = [client.get_logged_model(output.model_id) for output in reversed(outputs)]
    else:
        query = f"source_run_id = '{run_id}'" + (f" AND name = '{name}'" if name else "")
        models = client.search_logged_models([run.info.experiment_id], query)
    return [model for model in models if name in ("", model.name)]
