"""The MLflow variables of the user's shell: a run either uses each of them, or says that it does not."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

from ripieno.orchestrator.storage.mlflow_uris import REGISTRY_VARIABLE, SQLITE, make_absolute
from ripieno.orchestrator.storage.uris import redact_credentials

if TYPE_CHECKING:
    from ripieno.orchestrator.spec import Spec

TRACKING_VARIABLE = "MLFLOW_TRACKING_URI"
EXPERIMENT_VARIABLE = "MLFLOW_EXPERIMENT_NAME"
ENCLOSING_RUN_VARIABLE = "RIPIENO_MLFLOW_RUN"
"""A command's MLflow run, as `ID URI`. MLflow's own variables change with the script's calls."""


def adopt_variables(spec: Spec) -> Spec:
    """Return a new run's spec with the exported registry and, inside a command, that command's MLflow location."""
    return adopt_enclosing_run(adopt_registry(spec))


def adopt_enclosing_run(spec: Spec) -> Spec:
    """Inside a command, return the spec nested under the command's MLflow run, unless it names another server."""
    run_id, _, enclosing_uri = os.environ.get(ENCLOSING_RUN_VARIABLE, "").partition(" ")
    tracking = spec.tracking
    uri = tracking.uri or os.environ.get(TRACKING_VARIABLE, "")
    if not tracking.enabled or not enclosing_uri or not _is_same(uri, enclosing_uri):
        return spec
    adopted = {"uri": uri, "parent_run_id": tracking.parent_run_id or run_id or None}
    if tracking.experiment == type(tracking)().experiment:
        adopted["experiment"] = os.environ.get(EXPERIMENT_VARIABLE) or tracking.experiment
    return spec.model_copy(update={"tracking": tracking.model_copy(update=adopted)})


def adopt_registry(spec: Spec, *, is_remote: bool = False) -> Spec:
    """Return a new run's spec with the exported registry in it, so that the run keeps it in any other shell.

    Args:
        is_remote: The run is for another machine, which does not have this one's SQLite files.
    """
    exported = _read_exported(spec, REGISTRY_VARIABLE)
    if not exported or spec.tracking.registry_uri or not spec.tracking.enabled:
        return spec
    if is_remote and exported.startswith(SQLITE):
        return spec
    tracking = spec.tracking.model_copy(update={"registry_uri": make_absolute(exported)})
    return spec.model_copy(update={"tracking": tracking})


def list_ignored_variables(spec: Spec, uri: str, *, has_started: bool = False) -> list[str]:
    """Return a warning for each exported variable that names another place than the run uses.

    Args:
        spec: The spec, after `adopt_registry`.
        uri: The run's tracking URI, or "" if a controller chooses it.
        has_started: The spec can no longer be changed.
    """
    if not spec.tracking.enabled:
        return []
    settings = (
        (TRACKING_VARIABLE, "uri", uri, "--to"),
        (REGISTRY_VARIABLE, "registry_uri", spec.tracking.registry_uri, "--registry"),
        (EXPERIMENT_VARIABLE, "experiment", spec.tracking.experiment, ""),
    )
    warnings = []
    for variable, key, used, option in settings:
        exported = _read_exported(spec, variable)
        is_open = used is None and has_started  # a run without a registry of its own takes the exported one
        if not exported or is_open or _is_same(exported, used or ""):
            continue
        shown = shlex.quote(redact_credentials(exported))
        place = shlex.quote(redact_credentials(used)) if used else "not set, so the controller chooses it"
        warning = f"{variable}={shown} is ignored, because this run's tracking.{key} is {place}"
        if not has_started:
            warning += f'. To use the variable, pass --set tracking.{key}="${variable}"'
        elif option:
            warning += f'. To send the run there too, use: ripieno track sync RUN {option} "${variable}"'
        warnings.append(warning)
    return warnings


def _read_exported(spec: Spec, variable: str) -> str:
    """Return a variable's value, unless it comes from the spec's `environment`, which every start sets again."""
    is_from_spec = variable in (*spec.environment.variables, *spec.environment.secrets)
    return "" if is_from_spec else os.environ.get(variable, "")


def _is_same(first: str, second: str) -> bool:
    if first.startswith(SQLITE) and second.startswith(SQLITE):
        return Path(first.removeprefix(SQLITE)).resolve() == Path(second.removeprefix(SQLITE)).resolve()
    return redact_credentials(first).rstrip("/") == redact_credentials(second).rstrip("/")
