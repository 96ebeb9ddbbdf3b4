"""The MLflow settings of the user's environment and script.

`mlflow.set_tracking_uri` and `mlflow.set_experiment` export their choices, so the variables have them too.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib import import_module
from threading import Thread
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.engine.storage.mlflow_uris import REGISTRY_VARIABLE, TRACKING_VARIABLE

if TYPE_CHECKING:
    from ripieno.orchestrator.spec import Spec

EXPERIMENT_VARIABLE = "MLFLOW_EXPERIMENT_NAME"
EXPERIMENT_ID_VARIABLE = "MLFLOW_EXPERIMENT_ID"
ENCLOSING_RUN_VARIABLE = "RIPIENO_MLFLOW_RUN"
"""A command's MLflow run, as `ID URI`. MLflow's own variables change with the script's calls."""

LOOKUP_S = 10.0


def read_exported(spec: Spec, variable: str) -> str:
    """Return a variable's value, unless it comes from the spec's `environment`, which every start sets again."""
    is_from_spec = variable in (*spec.environment.variables, *spec.environment.secrets)
    return "" if is_from_spec else os.environ.get(variable, "")


def list_exported_uris() -> list[str]:
    """Return the exported server and registry, which may have the credentials that a stored URI lacks."""
    return [uri for name in (TRACKING_VARIABLE, REGISTRY_VARIABLE) if (uri := os.environ.get(name))]


def read_enclosing_run() -> tuple[str, str]:
    """Return the MLflow run ID and server of the command to which this process belongs, or two ""."""
    run_id, _, uri = os.environ.get(ENCLOSING_RUN_VARIABLE, "").partition(" ")
    return run_id, uri


def get_active_run() -> Any:
    """Return the `RunInfo` of the script's active MLflow run, or None."""
    mlflow = sys.modules.get("mlflow")
    active = mlflow.active_run() if mlflow else None
    return active.info if active else None


def get_experiment_id() -> str:
    """Return the ID of the script's experiment, or ""."""
    active = get_active_run()
    return str(active.experiment_id) if active else os.environ.get(EXPERIMENT_ID_VARIABLE, "")


def get_script_uri() -> str:
    """Return the server that the script has named or already uses, or ""."""
    mlflow = sys.modules.get("mlflow")
    return str(mlflow.get_tracking_uri()) if mlflow and get_experiment_id() else os.environ.get(TRACKING_VARIABLE, "")


def find_experiment_name(uri: str) -> str | None:
    """Look up the script's experiment for at most `LOOKUP_S`, because MLflow's client retries for minutes."""
    if not (experiment_id := get_experiment_id()):
        return None
    mlflow = import_module("mlflow")
    names: list[str] = []

    def look_up() -> None:
        with suppress(Exception):  # a tracking failure must not fail the run
            names.append(mlflow.MlflowClient(uri).get_experiment(experiment_id).name)

    thread = Thread(target=look_up, name="experiment lookup", daemon=True)
    thread.start()
    thread.join(LOOKUP_S)
    return names[0] if names else None
