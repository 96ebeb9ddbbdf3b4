"""LoggedModels that are linked to a run: its final model, and those that user code logs. Writer process only."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import yaml
from mlflow.entities import LoggedModel, LoggedModelOutput, LoggedModelStatus, Run

from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import FINAL_MODEL, has_logged_models, list_logged_models

MLMODEL = "MLmodel"


def link_model(run: MlflowRun, folder: Path, name: str, step: int) -> None:
    """Upload a model's folder as the run's LoggedModel of this name, replacing earlier files. Safe to retry.

    Raises:
        FileNotFoundError: The folder has no model.
    """
    description = (folder / MLMODEL).read_bytes()
    if not has_logged_models(run.client, run.run_id):  # the files are among the run's artifacts
        return
    logged = get_or_create_model(run, name, step)
    run.client.log_model_artifacts(logged.model_id, str(folder))
    with TemporaryDirectory() as temporary:
        Path(temporary, MLMODEL).write_text(identify_model(description, logged), "utf-8")
        run.client.log_model_artifact(logged.model_id, str(Path(temporary, MLMODEL)))
    run.client.finalize_logged_model(logged.model_id, LoggedModelStatus.READY)


def identify_model(mlmodel: bytes, logged: LoggedModel) -> str:
    """Return the text of an MLmodel file with a model's IDs instead of placeholders."""
    description = yaml.safe_load(mlmodel) | {
        "artifact_path": logged.artifact_location if logged.model_id else logged.name,
        "model_id": logged.model_id or None,
        "model_uuid": logged.model_id or logged.source_run_id,
        "run_id": logged.source_run_id,
    }
    return yaml.safe_dump(description)


def describe_run_artifact(run: Run) -> LoggedModel:
    """Describe the final model among a run's artifacts as a LoggedModel, which has the run's tags and no ID."""
    location = f"{run.info.artifact_uri}/{FINAL_MODEL}"
    return LoggedModel(
        run.info.experiment_id, "", FINAL_MODEL, location, 0, 0, source_run_id=run.info.run_id, tags=run.data.tags
    )


def get_or_create_model(run: MlflowRun, name: str, step: int = 0) -> LoggedModel:
    """Return the run's LoggedModel of this name, as one of its outputs. Safe to retry."""
    mlflow_run = run.client.get_run(run.run_id)
    found = list_logged_models(run.client, run.run_id, name)
    logged = next(iter(found), None) or run.client.create_logged_model(
        mlflow_run.info.experiment_id, name, source_run_id=run.run_id, params=mlflow_run.data.params
    )
    link_output(run, logged, step)
    return logged


def link_output(run: MlflowRun, logged: LoggedModel, step: int = 0) -> None:
    """Make a model one of the run's outputs. Safe to retry."""
    mlflow_run = run.client.get_run(run.run_id)
    outputs = mlflow_run.outputs.model_outputs if mlflow_run.outputs else []
    if logged.model_id not in [output.model_id for output in outputs]:
        run.client.log_outputs(run.run_id, [LoggedModelOutput(logged.model_id, step)])
