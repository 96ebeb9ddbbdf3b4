"""A check of a run's permissions with MLflow's own client. Imported by the writer process only."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from mlflow import MlflowClient, set_tracking_uri
from mlflow.artifacts import list_artifacts
from mlflow.exceptions import MlflowException

from ripieno.orchestrator.engine.storage.mlflow_uris import DATABRICKS_CATALOG, SQLITE, get_scheme, is_missing_database
from ripieno.orchestrator.tracking.access_problems import Problem, describe_outage, find_refusal
from ripieno.orchestrator.tracking.mlflow_preflight import PROXIED, SERVERS
from ripieno.orchestrator.tracking.mlflow_run import open_experiment
from ripieno.orchestrator.tracking.mlflow_searches import MISSING, open_registry
from ripieno.orchestrator.tracking.mlflow_writer_connection import CheckAccess
from ripieno.orchestrator.tracking.store_schemes import needs_plugin

ENVIRONMENT = {"MLFLOW_HTTP_REQUEST_MAX_RETRIES": "0", "MLFLOW_HTTP_REQUEST_TIMEOUT": "10", "AWS_MAX_ATTEMPTS": "1"}
DATABRICKS_STORE = "dbfs:/databricks/mlflow-tracking/"  # it can be opened only for a run
DEFAULT_EXPERIMENT_ID = "0"


def find_problem(request: CheckAccess) -> Problem | None:
    """Return the first reason why the run could not be recorded or its models registered.

    Write permission is tested with a tag that has no key. A server checks the permission and then rejects the tag.
    """
    os.environ.update(ENVIRONMENT)
    if needs_plugin(request.uri):
        set_tracking_uri(request.uri)  # SageMaker's plug-in signs its requests for the process's URI
    problems = [problem for problem in (_check_experiment(request), _check_registry(request)) if problem]
    return max(problems, key=lambda problem: bool(problem.fixed_by), default=None)


def _check_experiment(request: CheckAccess) -> Problem | None:
    if not request.creates and is_missing_database(request.uri):
        return None
    uri, subject, location, is_guess = request.uri, f"the experiment {request.experiment!r}", "", False
    try:
        client = open_experiment(uri, request.experiment)[0] if request.creates else MlflowClient(uri)
        experiment = client.get_experiment_by_name(request.experiment)
        if needs_plugin(uri):  # its artifact store may open only for a run
            return None
        if uri.startswith(SERVERS):
            if experiment is not None:
                with _expect_rejection():
                    client.set_experiment_tag(experiment.experiment_id, "", "")
            if is_guess := experiment is None:  # a new experiment will probably use the same store
                with suppress(MlflowException):
                    experiment = client.get_experiment(DEFAULT_EXPERIMENT_ID)
        if experiment is not None and not experiment.artifact_location.startswith((*PROXIED, DATABRICKS_STORE)):
            subject = location = experiment.artifact_location
            _try_artifact_store(location)
    except Exception as error:
        problem = find_refusal(error, uri, subject, location) or describe_outage(error, location or uri)
        return Problem("", problem.message) if is_guess else problem
    return None


def _check_registry(request: CheckAccess) -> Problem | None:
    registry = request.registry
    for name in () if registry.startswith(SQLITE) else request.models:
        model = None
        try:
            client = open_registry(request.uri, registry)
            with _expect_rejection():
                model = client.get_registered_model(name)
                if registry.startswith(SERVERS):
                    client.set_registered_model_tag(name, "", "")
        except Exception as error:
            return find_refusal(error, registry, f"the registered model {name!r}") or describe_outage(error, registry)
        if model is None and get_scheme(registry) == DATABRICKS_CATALOG:
            from ripieno.orchestrator.tracking.unity_catalog_access import check_schema  # a slow import

            if problem := check_schema(registry, name):
                return problem
    return None


@contextmanager
def _expect_rejection() -> Iterator[None]:
    try:
        yield
    except MlflowException as error:
        if error.error_code not in ("INVALID_PARAMETER_VALUE", "BAD_REQUEST", *MISSING):
            raise


def _try_artifact_store(location: str) -> None:
    """Write an empty file to the store, and delete it."""
    try:
        from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository
    except ImportError:  # the documented API can only read outside of a run
        list_artifacts(location)
        return
    store, name = get_artifact_repository(location), f"ripieno-check-{secrets.token_hex(4)}"
    with TemporaryDirectory() as folder:
        Path(folder, name).touch()
        store.log_artifact(str(Path(folder, name)))
    with suppress(Exception):  # a run needs no permission to delete
        store.delete_artifacts(name)
