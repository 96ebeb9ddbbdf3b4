"""Registration of a run's logged model. Imported by the writer process only."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import mlflow
from mlflow.artifacts import download_artifacts
from mlflow.entities import LoggedModel
from mlflow.entities.model_registry import ModelVersion
from mlflow.exceptions import MlflowException
from mlflow.models import Model, ModelSignature
from mlflow.types import ColSpec, Schema
from mlflow.types.schema import AnyType

from ripieno.orchestrator.engine.storage.mlflow_uris import is_unity_catalog
from ripieno.orchestrator.tracking.mlflow_logged_model import EXPORT_ERROR, NAME
from ripieno.orchestrator.tracking.mlflow_preflight import PROXIED, SERVERS
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun, lock_database
from ripieno.orchestrator.tracking.mlflow_searches import find_final_model, iter_versions
from ripieno.orchestrator.tracking.model_linking import describe_run_artifact
from ripieno.orchestrator.tracking.request_timeouts import LONGEST_TIMEOUT_S, extend_timeout
from ripieno.orchestrator.tracking.unity_catalog_rules import (
    ARRAY_SCHEMA,
    adapt_tag_key,
    adapt_tags,
    describe_refused_name,
)
from ripieno.trainers.model_interface import flatten_names

RUN, ALIAS, INPUTS = "ripieno.run", "ripieno.alias", "ripieno.inputs"
"""Tags of a model version."""

CHAT_COLUMNS = ("tools", "chat_template_kwargs")
COPY = "registered_model"
"""The folder of a run's artifacts to which a separate registry server refers."""


def register(run: MlflowRun, registry: str, registered: str, run_name: str, input_warning: str = "") -> str:
    """Register the run's logged model once, as NAME or NAME@ALIAS.

    The alias is set only the first time, so sending the run again does not take the alias back from a newer version.

    Returns:
        The model's `models:/` URI, or "" if MLflow cannot load the model.
    """
    if why := describe_refused_name(registry, registered):
        raise MlflowException.invalid_parameter_value(why)
    name, _, alias = registered.partition("@")
    mlflow.set_tracking_uri(run.client.tracking_uri)  # registries look the logged model up with the default client
    mlflow.set_registry_uri(registry)
    client = mlflow.MlflowClient()
    with lock_database(registry):
        known = next((version for version in iter_versions(client, name) if version.run_id == run.run_id), None)
    if known is not None:
        version = client.get_model_version(name, known.version)
    else:
        logged = find_final_model(run.client, run.run_id) or describe_run_artifact(run.client.get_run(run.run_id))
        if EXPORT_ERROR in logged.tags:
            return ""
        tags = {RUN: run_name} | ({INPUTS: input_warning} if input_warning else {})
        with extend_timeout(LONGEST_TIMEOUT_S):  # a request that is repeated after a timeout adds a second version
            version = _create_version(run, registry, logged, name, adapt_tags(registry, tags))
    if not alias:  # MLflow cannot load `latest` from Unity Catalog
        return f"models:/{name}/{version.version if is_unity_catalog(registry) else 'latest'}"
    alias_tag = adapt_tag_key(registry, ALIAS)
    if version.tags.get(alias_tag) != alias:
        client.set_registered_model_alias(name, alias, version.version)
        client.set_model_version_tag(name, version.version, alias_tag, alias)
    return f"models:/{registered}"


def _create_version(
    run: MlflowRun, registry: str, logged: LoggedModel, name: str, tags: dict[str, str]
) -> ModelVersion:
    """Add a version, from a source that this kind of registry accepts."""
    if registry.startswith(SERVERS) and registry != run.client.tracking_uri:
        return _create_from_source(name, _make_shared_source(run, logged), run.run_id, tags)
    if is_unity_catalog(registry):
        with TemporaryDirectory() as folder:
            file = download_artifacts(f"{logged.artifact_location}/MLmodel", dst_path=folder)
            mlmodel = Model.load(file)
            if _complete_signature(mlmodel):  # the catalog stores its own copy of the files
                copy = Path(download_artifacts(logged.artifact_location, dst_path=str(Path(folder, NAME))))
                mlmodel.save(str(copy / "MLmodel"))
                return _create_from_source(name, str(copy), run.run_id, tags)
    if not logged.model_id:
        return _create_from_source(name, logged.artifact_location, run.run_id, tags)
    return mlflow.register_model(f"models:/{logged.model_id}", name, await_registration_for=0, tags=tags)


def _create_from_source(name: str, source: str, run_id: str, tags: dict[str, str]) -> ModelVersion:
    """Like `mlflow.register_model`, for a source that is not the ID of a logged model."""
    client = mlflow.MlflowClient()
    try:
        client.create_registered_model(name)
    except MlflowException as error:
        if error.error_code not in ("RESOURCE_ALREADY_EXISTS", "ALREADY_EXISTS"):
            raise
    return client.create_model_version(name, source, run_id, tags, await_creation_for=0)


def _make_shared_source(run: MlflowRun, logged: LoggedModel) -> str:
    """Return a source for a server that does not know the run. It refuses model IDs, paths and proxied artifacts."""
    location = str(logged.artifact_location)
    if "://" in location and not location.startswith(("file:", *PROXIED)):
        return location
    with TemporaryDirectory() as folder:  # MLflow cannot load a version whose `runs:/` URI names a logged model
        run.client.log_artifacts(run.run_id, download_artifacts(location, dst_path=folder), COPY)
    return f"runs:/{run.run_id}/{COPY}"


def _complete_signature(mlmodel: Model) -> bool:
    """Declare missing inputs and outputs as values of any type, and return whether any were missing.

    Unity Catalog needs both. They are missing if the model takes several forms of input, or returns nested tensors.
    """
    signature = mlmodel.signature
    inputs = signature and signature.inputs
    outputs = signature and signature.outputs
    if inputs and outputs:
        return False
    for flavor in mlmodel.flavors.values():
        if ARRAY_SCHEMA in flavor:
            inputs = Schema.from_json(flavor[ARRAY_SCHEMA])
    columns = dict.fromkeys(flatten_names((mlmodel.metadata or {}).get("columns") or ()))
    specs = [ColSpec(AnyType(), name) for name in columns]
    if specs and signature and signature.params:  # a chat model; MLflow drops the columns that are not declared
        specs += [ColSpec(AnyType(), name, required=False) for name in CHAT_COLUMNS]
    any_inputs = Schema([*specs] or [ColSpec(AnyType())])
    any_outputs = Schema([ColSpec(AnyType())])
    mlmodel.signature = ModelSignature(inputs or any_inputs, outputs or any_outputs, signature and signature.params)
    return True
