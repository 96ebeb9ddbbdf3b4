"""Redirection of MLflow's public functions. It is the fallback for a version that `mlflow_redirection` does not fit."""

from __future__ import annotations

import json
import posixpath
import sys
from collections.abc import Callable, Mapping
from functools import wraps
from pathlib import Path
from typing import Any

import mlflow
from mlflow.entities import Experiment, Run, RunData, RunInfo, RunInputs, RunTag

from ripieno._shared.run_logging.log_functions import log_file, log_image, log_metrics, log_text, write_strings
from ripieno._shared.run_logging.scope import get_scope

RUN_ID, EXPERIMENT_ID = "0" * 32, "ripieno-run"
ROOT = "ripieno-run:/"
EXPERIMENT = Experiment(EXPERIMENT_ID, "ripieno", ROOT, "active")
run_tags: dict[str, str] = {}


def redirect_runs() -> None:
    """Make every run that is started within a scope the stand-in run."""
    _replace_functions({"start_run": start_run, "set_experiment": lambda *_, **__: EXPERIMENT})


def redirect_logging() -> None:
    """Redirect the functions that log metrics, parameters, tags, images and files."""
    _replace_functions(
        {
            "active_run": start_run,
            "end_run": lambda *_, **__: None,
            "log_metric": lambda key, value, step=None, *_, **__: log_metrics({key: value}, step=step),
            "log_metrics": lambda metrics, step=None, *_, **__: log_metrics(metrics, step=step),
            "log_param": lambda key, value, *_, **__: write_strings("params", {key: value}),
            "log_params": lambda params, *_, **__: write_strings("params", params),
            "set_tag": lambda key, value, *_, **__: write_strings("tags", {key: value}),
            "set_tags": lambda tags, *_, **__: write_strings("tags", tags),
            "log_text": lambda text, artifact_file, *_, **__: log_text(text, artifact_file),
            "log_dict": lambda dictionary, artifact_file, *_, **__: log_text(json.dumps(dictionary), artifact_file),
            "log_figure": lambda figure, artifact_file, **_: log_image(figure, artifact_file),
            "log_image": lambda image, artifact_file=None, key="", *_, **__: log_image(image, artifact_file or key),
            "log_artifact": _log_artifact,
            "log_artifacts": _log_artifacts,
        }
    )


def call_by_scope(outside: Callable[..., Any], inside: Callable[..., Any]) -> Any:
    """Return a function that calls `inside` within a scope, and else `outside`."""

    @wraps(outside)
    def call(*arguments: Any, **keywords: Any) -> Any:
        return (outside if get_scope() is None else inside)(*arguments, **keywords)

    return call


def start_run(*_: Any, tags: dict[str, Any] | None = None, **__: Any) -> mlflow.ActiveRun:
    """Return the stand-in run as an active run."""
    write_strings("tags", tags or {})
    return mlflow.ActiveRun(get_run())


def get_run() -> Run:
    """Return the stand-in run."""
    info = RunInfo(RUN_ID, EXPERIMENT_ID, "", "RUNNING", 0, None, "active", ROOT, "ripieno")
    return Run(info, RunData(tags=[RunTag(*tag) for tag in run_tags.items()]), RunInputs([]))


def _replace_functions(replacements: Mapping[str, Callable[..., Any]]) -> None:
    for name, inside in replacements.items():
        original = getattr(mlflow, name)
        patched = call_by_scope(original, inside)
        for module in [mlflow, *sys.modules.values()]:  # includes modules that have imported it by name
            if getattr(module, "__dict__", {}).get(name) is original:
                setattr(module, name, patched)


def _log_artifact(local_path: str | Path, artifact_path: str | None = None, *_: Any, **__: Any) -> None:
    log_file(local_path, posixpath.join(artifact_path or "", Path(local_path).name))


def _log_artifacts(local_dir: str | Path, artifact_path: str | None = None, *_: Any, **__: Any) -> None:
    for path in Path(local_dir).iterdir():
        _log_artifact(path, artifact_path)
