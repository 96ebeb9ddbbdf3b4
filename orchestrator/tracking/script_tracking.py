"""The MLflow server, experiment and parent run of the script that starts a run."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from threading import Thread
from typing import Any

import structlog

from ripieno.orchestrator.storage.mlflow_uris import make_absolute
from ripieno.orchestrator.tracking.mlflow_preflight import describe_file_store
from ripieno.orchestrator.tracking.mlflow_variables import EXPERIMENT_VARIABLE, TRACKING_VARIABLE

EXPERIMENT_ID_VARIABLE = "MLFLOW_EXPERIMENT_ID"
LOOKUP_S = 10.0

_log = structlog.get_logger()


def find_script_tracking(uri: str | None = None, experiment: str | None = None) -> dict[str, Any]:
    """Return the keys of a spec's `tracking` section that follow what this script has chosen in MLflow.

    `mlflow.set_tracking_uri` and `mlflow.set_experiment` export their choices, so the variables have them too. The
    script's active MLflow run becomes the parent. The registry and a submitted run are adopted by every run; see
    `adopt_variables`.

    For Tune's `MLflowLoggerCallback`, pass its `tracking_uri` and `experiment_name`. Add to the result its
    `registry_uri`, its `tags` as strings, and `trial_runs: "none"`, because it creates a run for each trial itself.
    Export its `tracking_token` as MLFLOW_TRACKING_TOKEN before the run starts, so that no spec stores it.
    `run_id_file.wait_for_run_id` gives the value for its runs' tag `mlflow.parentRunId`.

    Args:
        uri: A tracking URI that takes precedence over the script's.
        experiment: An experiment's name that takes precedence over the script's.
    """
    mlflow = sys.modules.get("mlflow")
    active = mlflow.active_run() if mlflow else None
    experiment_id = active.info.experiment_id if active else os.environ.get(EXPERIMENT_ID_VARIABLE)
    own_uri = mlflow.get_tracking_uri() if mlflow and experiment_id else os.environ.get(TRACKING_VARIABLE)
    uri = uri or own_uri
    tracking = {}
    if uri and (why := describe_file_store(uri)):
        _log.warning("mlflow_variable_ignored", message=f"the script's tracking URI is ignored: {why}")
    elif uri:
        tracking["uri"] = make_absolute(uri)
        if uri == own_uri and active:
            tracking["parent_run_id"] = active.info.run_id
        if uri == own_uri and experiment_id and not experiment:
            experiment = _find_experiment_name(uri, experiment_id)
    if experiment := experiment or os.environ.get(EXPERIMENT_VARIABLE):
        tracking["experiment"] = experiment
    return tracking


def _find_experiment_name(uri: str, experiment_id: str) -> str | None:
    """Ask MLflow for at most `LOOKUP_S`, because its client retries for minutes. Warn if there is no answer."""
    mlflow = import_module("mlflow")
    names: list[str] = []

    def look_up() -> None:
        with suppress(Exception):  # a tracking failure must not fail the run
            names.append(mlflow.MlflowClient(uri).get_experiment(experiment_id).name)

    thread = Thread(target=look_up, name="experiment lookup", daemon=True)
    thread.start()
    thread.join(LOOKUP_S)
    if names:
        return names[0]
    why = f"{EXPERIMENT_ID_VARIABLE}={experiment_id} is ignored, because MLflow did not return that experiment"
    _log.warning("mlflow_variable_ignored", message=f"{why}. Set {EXPERIMENT_VARIABLE} instead")
    return None
