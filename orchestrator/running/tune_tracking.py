"""The MLflow settings of a Tune script, also from its `MLflowLoggerCallback`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ripieno.orchestrator.tracking.run_id_file import wait_for_run_id
from ripieno.orchestrator.tracking.script_tracking import find_script_tracking

PARENT_S = 60.0  # time for MLflow to create the search's run


def choose_tracking(callbacks: Sequence[Any]) -> dict[str, Any]:
    """Return the search's `tracking` section. Tune's callback creates the trials' runs itself."""
    if (logger := _find_logger(callbacks)) is None:
        return find_script_tracking()
    if logger.tracking_token:
        os.environ["MLFLOW_TRACKING_TOKEN"] = logger.tracking_token  # as the callback does; a spec would store it
    tracking = find_script_tracking(logger.tracking_uri, logger.experiment_name)
    tracking["tags"] = {str(name): str(value) for name, value in (logger.tags or {}).items()}
    if logger.registry_uri:
        tracking["registry_uri"] = logger.registry_uri
    if "uri" in tracking:
        tracking["trial_runs"] = "none"
    return tracking


def nest_logged_trials(callbacks: Sequence[Any], folder: Path, uri: str) -> None:
    """Put the runs of Tune's callback under the search's, if both are in one store."""
    logger = _find_logger(callbacks)
    if logger and "uri" in choose_tracking(callbacks) and (parent := wait_for_run_id(folder, uri, PARENT_S)):
        logger.tags = {"mlflow.parentRunId": parent, **(logger.tags or {})}


def _find_logger(callbacks: Sequence[Any]) -> Any:
    kind = getattr(sys.modules.get("ray.air.integrations.mlflow"), "MLflowLoggerCallback", ())
    return next((callback for callback in callbacks if isinstance(callback, kind)), None)
