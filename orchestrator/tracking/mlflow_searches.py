"""Searches for models, with the filters that every MLflow server accepts. Imports MLflow."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

from mlflow import MlflowClient, set_tracking_uri
from mlflow.entities import LoggedModel
from mlflow.entities.model_registry import ModelVersion
from mlflow.exceptions import MlflowException

from ripieno.orchestrator.engine.storage.mlflow_uris import DATABRICKS, SQLITE, get_scheme, is_missing_database

FINAL_MODEL = "model"
"""The path of a run's final model in `runs:/` URIs."""

MODEL_NAME = "ripieno.model_name"
"""The tag that marks a run's final model."""

UNSUPPORTED = ("ENDPOINT_NOT_FOUND", "NOT_IMPLEMENTED", "FEATURE_DISABLED")
PAGE = 1000
MISSING = ("RESOURCE_DOES_NOT_EXIST", "NOT_FOUND")
"""The error codes for an object that does not exist."""


def open_registry(tracking_uri: str, registry: str) -> MlflowClient:
    """Return a client for reading a registry. It does not create a missing tracking database, as MLflow's would."""
    uri = f"{SQLITE}:memory:" if is_missing_database(tracking_uri) else tracking_uri
    set_tracking_uri(uri)  # SageMaker's plug-in signs its requests for the process's URI
    return MlflowClient(uri, registry)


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


@lru_cache(maxsize=16)
def has_logged_models(client: MlflowClient, run_id: str) -> bool:
    """Return whether a run's server has logged models. MLflow 2 and Azure ML do not."""
    experiment_id = client.get_run(run_id).info.experiment_id
    try:
        client.search_logged_models([experiment_id], max_results=1)
    except NotImplementedError:  # a plug-in's store
        return False
    except MlflowException as error:
        if error.error_code not in (*UNSUPPORTED, *MISSING):
            raise
        client.get_run(run_id)  # a proxy may answer every request with 404 during an outage
        return False
    return True


def find_final_model(client: MlflowClient, run_id: str) -> LoggedModel | None:
    """Return the LoggedModel that is a run's result, finished or not, or None."""
    models = list_logged_models(client, run_id)
    return next((model for model in models if MODEL_NAME in model.tags or model.name == FINAL_MODEL), None)


def list_logged_models(client: MlflowClient, run_id: str, name: str = "") -> list[LoggedModel]:
    """Return a run's logged models, or those with this name, the newest first."""
    if not has_logged_models(client, run_id):
        return []
    run = client.get_run(run_id)
    if get_scheme(client.tracking_uri) == DATABRICKS:  # it cannot filter by the source run
        outputs = run.outputs.model_outputs if run.outputs else []
        models = [client.get_logged_model(output.model_id) for output in reversed(outputs)]
    else:
        query = f"source_run_id = '{run_id}'" + (f" AND name = '{name}'" if name else "")
        page = client.search_logged_models([run.info.experiment_id], query)
        models = list(page)
        while page.token:
            page = client.search_logged_models([run.info.experiment_id], query, page_token=page.token)
            models += page
    return [model for model in models if name in ("", model.name)]
