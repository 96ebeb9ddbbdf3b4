"""The kinds of MLflow URIs that can be told without importing MLflow, which has the last word on any other."""

from __future__ import annotations

import os
from importlib.metadata import entry_points

from ripieno.orchestrator.engine.storage.mlflow_uris import DATABRICKS, get_scheme
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.text_formatting import did_you_mean

COMMON_SCHEMES = ("sqlite", "postgresql", "mysql", "mssql", "http", "https", "file", DATABRICKS)
PLUGIN_GROUPS = ("mlflow.tracking_store", "mlflow.model_registry_store")
PLUGIN_PACKAGES = {"arn": "sagemaker-mlflow", "azureml": "azureml-mlflow"}


def needs_plugin(uri: str) -> bool:
    """Return whether a URI is neither a path nor of a common scheme, which may be written as scheme+driver."""
    scheme = get_scheme(uri)
    if ":" not in uri or scheme.partition("+")[0] in COMMON_SCHEMES:
        return False
    return "://" in uri or scheme in PLUGIN_PACKAGES or bool(find_plugin(uri))


def find_plugin(uri: str) -> str:
    """Return the module of an installed MLflow plug-in for a URI's scheme, or ""."""
    found = (point for group in PLUGIN_GROUPS for point in entry_points(group=group, name=get_scheme(uri)))
    return next((point.module for point in found), "")


def describe_missing_store(uri: str) -> str:
    """Return the cause and the fix for a URI that MLflow has refused for its scheme."""
    scheme = get_scheme(uri)
    shown = repr(redact_credentials(uri))
    if module := find_plugin(uri):
        fix = f"Check that `import {module}` works, and that the plug-in has a tracking store and a model registry"
        return f"{shown} has an MLflow plug-in, but MLflow got no store from it. {fix}"
    if package := PLUGIN_PACKAGES.get(scheme):
        fix = f"Run `pip install {package}`, or add it to environment.packages"
        return f"{shown} needs the MLflow plug-in {package}, which is not installed. {fix}"
    fix = f"Install the MLflow plug-in for {scheme!r}, or use one of {', '.join(COMMON_SCHEMES)}"
    return f"{shown} has a scheme for which MLflow has no store{did_you_mean(scheme, COMMON_SCHEMES)} {fix}"


def describe_file_store(uri: str) -> str:
    """Return why MLflow refuses this URI if it names a folder, or ""."""
    is_path = "://" not in uri and uri != DATABRICKS and not needs_plugin(uri)
    is_folder = is_path or uri.lower().startswith("file:")
    if not is_folder or os.environ.get("MLFLOW_ALLOW_FILE_STORE", "").lower() in ("true", "1"):
        return ""
    return (
        f"{redact_credentials(uri)!r} names a folder, and MLflow no longer records runs in folders. Use a database "
        "such as sqlite:///mlflow.db, or a server such as http://HOST:5000"
    )
