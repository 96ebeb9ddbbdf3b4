"""Export of the final model in MLflow's format."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ripieno._shared.run_logging import mute_logging
from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.runtime.result_files.final_results_payload import ModelFiles
from ripieno.orchestrator.tracking.flavor_selection import write_flavor
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import FINAL_MODEL
from ripieno.orchestrator.tracking.model_export_on_worker import export_on_worker
from ripieno.orchestrator.tracking.model_linking import describe_run_artifact

NAME = FINAL_MODEL
EXPORT_ERROR = "ripieno.export_error"
"""The tag of a logged model that MLflow cannot load, with the reason."""

DIGEST = "ripieno.file_sha256"
"""The tag with the hash of the safetensors file. A run that lost its disk may train its last steps again."""


class Export(NamedTuple):
    """A model in MLflow's format on the local disk, or with a `remark`, the reason why there is none."""

    folder: tempfile.TemporaryDirectory[str]
    remark: str


def export_model(run: MlflowRun, files: ModelFiles, paths: Sequence[str]) -> Export:
    """Do the slow part of `log_model`, which needs neither the final settings nor the artifact store."""
    logged = describe_run_artifact(run.client.get_run(run.run_id))  # the upload fills in the model's ID
    folder = tempfile.TemporaryDirectory()
    try:
        with mute_logging():
            if not export_on_worker(write_flavor, files, Path(folder.name, NAME), logged):
                write_flavor(files, paths, Path(folder.name, NAME), logged)
    except Exception as error:  # from the user's code, torch.export or transformers
        Warn.DELAYED.log("export_failed", exc_info=True, logger="ripieno.tracking")
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        return Export(folder, f"The model could not be exported, so MLflow has only its safetensors file ({reason}).")
    return Export(folder, "")
