"""The division of a Tune search's logging between Ripieno and Tune's `MLflowLoggerCallback`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ripieno.orchestrator.runs.location.tracking_rules import find_tune_server
from ripieno.orchestrator.runtime.result_files.run_id_file import wait_for_run_id

PARENT_S = 60.0  # time for MLflow to create the search's run


def adopt_logger(logger: Any) -> dict[str, Any]:
    """Export the callback's token, and return its `tracking` keys. It creates the trials' runs itself."""
    _export_token(logger)
    tags = {str(name): str(value) for name, value in (logger.tags or {}).items()}
    return {"tags": tags, "trial_runs": "none" if find_tune_server(logger).value else "auto"}


def nest_logged_trials(callbacks: Sequence[Any], folder: Path, uri: str) -> None:
    """Put the runs of Tune's callback under the search's, if both are in one store."""
    if (logger := find_logger(callbacks)) is None:
        return
    _export_token(logger)
    if find_tune_server(logger).value and (parent := wait_for_run_id(folder, uri, PARENT_S)):
        logger.tags = {"mlflow.parentRunId": parent, **(logger.tags or {})}


def find_logger(callbacks: Sequence[Any]) -> Any:
    """Return the first `MLflowLoggerCallback`, or None."""
    kind = getattr(sys.modules.get("ray.air.integrations.mlflow"), "MLflowLoggerCallback", ())
    return next((callback for callback in callbacks if isinstance(callback, kind)), None)


def _export_token(logger: Any) -> None:
    if logger.tracking_token:
        os.environ["MLFLOW_TRACKING_TOKEN"] = logger.tracking_token  # as the callback does; a spec would store it
