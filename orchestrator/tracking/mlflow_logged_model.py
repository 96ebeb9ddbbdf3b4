"""The final model as an MLflow LoggedModel, with its safetensors file."""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from mlflow.entities import LoggedModel, LoggedModelStatus

from ripieno.orchestrator.tracking.final_results_payload import ModelFiles
from ripieno.orchestrator.tracking.flavor_selection import write_flavor
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import FINAL_MODEL, list_logged_models
from ripieno.orchestrator.tracking.model_export_on_worker import export_on_worker
from ripieno.orchestrator.tracking.model_linking import get_or_create_model
from ripieno.run_logging import mute_logging

NAME = FINAL_MODEL
EXPORT_ERROR = "ripieno.export_error"
"""The tag of a logged model that MLflow cannot load, with the reason."""

DIGEST = "ripieno.file_sha256"
"""The tag with the hash of the safetensors file. A run that lost its disk may train its last steps again."""

_log = logging.getLogger("ripieno.tracking")


class Export(NamedTuple):
    """A model in MLflow's format on the local disk, or with a `remark`, the reason why there is none."""

    folder: tempfile.TemporaryDirectory[str]
    remark: str


def log_model(
    run: MlflowRun, files: ModelFiles, paths: Sequence[str], final: Sequence[Point], exported: Export | None = None
) -> str:
    """Log a run's model once, linked to the run and to its `final` metrics. Safe to retry.

    `paths` are searched first for the task. `exported` is the result of an earlier `export_model`, if any. Returns a
    warning if only the safetensors file could be logged, else "". The next call then tries the export again.

    Cost: 1 to 3 s for a small model, mostly in torch.export.
    """
    logged = get_or_create_model(run, NAME)
    with files.weights.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    has_weights = logged.status == LoggedModelStatus.READY and logged.tags.get(DIGEST, digest) == digest
    if has_weights and EXPORT_ERROR not in logged.tags:
        return ""
    folder, remark = exported or export_model(run, files, paths)
    if remark:
        run.client.set_logged_model_tags(logged.model_id, {EXPORT_ERROR: remark})
    else:
        run.client.log_model_artifacts(logged.model_id, str(Path(folder.name, NAME)))
        if EXPORT_ERROR in logged.tags:
            run.client.delete_logged_model_tag(logged.model_id, EXPORT_ERROR)
    if not has_weights:
        run.client.log_model_artifact(logged.model_id, str(files.weights))
        run.log(final, model_id=logged.model_id)
        run.client.set_logged_model_tags(logged.model_id, {DIGEST: digest})
        run.client.finalize_logged_model(logged.model_id, LoggedModelStatus.READY)
    folder.cleanup()
    return remark


def export_model(run: MlflowRun, files: ModelFiles, paths: Sequence[str]) -> Export:
    """Do the slow part of `log_model`, which needs neither the final metrics nor the artifact store."""
    logged, folder = get_or_create_model(run, NAME), tempfile.TemporaryDirectory()
    try:
        with mute_logging():
            if not export_on_worker(write_flavor, files, Path(folder.name, NAME), logged):
                write_flavor(files, paths, Path(folder.name, NAME), logged)
    except Exception as error:  # from the user's code, torch.export or transformers
        _log.warning("export_failed", exc_info=True)
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        return Export(folder, f"The model could not be exported, so MLflow has only its safetensors file ({reason}).")
    return Export(folder, "")


def find_logged_model(run: MlflowRun) -> LoggedModel | None:
    """Return the run's LoggedModel, finished or not, or None."""
    found = list_logged_models(run.client, run.run_id, NAME)
    return found[0] if found else None
