"""LoggedModels that are linked to a run: its final model, and those that user code logs. Writer process only."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import yaml
from mlflow.entities import LoggedModel, LoggedModelOutput, LoggedModelStatus

from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import list_logged_models

MLMODEL = "MLmodel"


def link_model(run: MlflowRun, folder: Path, name: str, step: int) -> None:
    """Upload a model's folder as the run's LoggedModel of this name, replacing earlier files. Safe to retry.

    Raises:
        FileNotFoundError: The folder has no model.
    """
    description = yaml.safe_load((folder / MLMODEL).read_bytes())
    logged = get_or_create_model(run, name, step)
    run.client.log_model_artifacts(logged.model_id, str(folder))
    description |= {  # user code saw placeholders
        "artifact_path": logged.artifact_location,
        "model_id": logged.model_id,
        "model_uuid": logged.model_id,
        "run_id": run.run_id,
    }
    with TemporaryDirectory() as temporary:
        Path(temporary, MLMODEL).write_text(yaml.safe_dump(description), "utf-8")
        run.client.log_model_artifact(logged.model_id, str(Path(temporary, MLMODEL)))
    run.client.finalize_logged_model(logged.model_id, LoggedModelStatus.READY)


def get_or_create_model(run: MlflowRun, name: str, step: int = 0) -> LoggedModel:
    """Return the run's LoggedModel of this name, as one of its outputs. Safe to retry."""
    mlflow_run = run.client.get_run(run.run_id)
    found = list_logged_models(run.client, run.run_id, name)
    logged = next(iter(found), None) or run.client.create_logged_model(
        mlflow_run.info.experiment_id, name, source_run_id=run.run_id, params=mlflow_run.data.params
    )
    outputs = mlflow_run.outputs.model_outputs if mlflow_run.outputs else []
    if logged.model_id not in [output.model_id for output in outputs]:
        run.client.log_outputs(run.run_id, [LoggedModelOutput(logged.model_id, step)])
    return logged
