"""Downloads and registry lookups: `python -m ripieno.orchestrator.tracking.mlflow_queries QUERY ARGUMENT...`.

This is a separate program because the engine must not import MLflow. It prints the query's result. On failure it prints
one line to stderr and exits with 1.
"""

from __future__ import annotations

import json
import logging
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

import mlflow
from mlflow import MlflowClient
from mlflow.artifacts import download_artifacts
from mlflow.exceptions import MlflowException

MODEL_FILE = "model.safetensors"
SEARCH_FILES = ("spec.json", "results/trials.arrow")
REGISTRY = "models:/"
PAGE = 1000  # model versions per request


def fetch_model(uri: str, run_id: str, target: str) -> None:
    """Download the run's newest safetensors model to `target`."""
    mlflow.set_tracking_uri(uri)
    client = MlflowClient(tracking_uri=uri)
    experiment = client.get_run(run_id).info.experiment_id
    models = client.search_logged_models([experiment], f"source_run_id = '{run_id}'")
    for model in models:
        location = f"{model.artifact_location.rstrip('/')}/{MODEL_FILE}"
        with tempfile.TemporaryDirectory(dir=Path(target).parent) as folder:
            try:
                file = download_artifacts(artifact_uri=location, dst_path=folder)
            except (MlflowException, OSError):
                continue  # a model of another kind has no such file
            shutil.move(file, target)
            return
    raise LookupError(f"the run has no model with a {MODEL_FILE}" if models else "the run has no model")


def fetch_search(uri: str, run_id: str, target: str) -> None:
    """Download a search's spec and trials into the folder `target`, laid out like a run's."""
    with tempfile.TemporaryDirectory(dir=Path(target).parent) as folder:
        run = Path(folder) / "run"
        for file in SEARCH_FILES:
            path = (run / file).parent
            path.mkdir(parents=True, exist_ok=True)
            try:
                # MLflow's versions and stores differ in whether they repeat the artifact's folder below dst_path.
                found = download_artifacts(run_id=run_id, artifact_path=file, dst_path=folder, tracking_uri=uri)
                shutil.move(found, path)
            except (MlflowException, OSError) as error:
                raise LookupError(
                    f"the MLflow run has no {file}, so it is not a completed search ({error}); "
                    "use a search that has finished"
                ) from error
        run.rename(target)


def find_source_run(uri: str, registered: str) -> str:
    """Return the run id for models:/NAME@ALIAS, models:/NAME/VERSION or models:/NAME/latest."""
    client = MlflowClient(tracking_uri=uri, registry_uri=uri)
    name, separator, alias = registered.removeprefix(REGISTRY).partition("@")
    if separator:
        return str(client.get_model_version_by_alias(name, alias).run_id)
    name, _, version = name.rpartition("/")
    if version == "latest":
        version = str(max(int(entry.version) for entry in client.search_model_versions(f"name = '{name}'")))
    return str(client.get_model_version(name, version).run_id)


def list_versions(uri: str) -> dict[str, str]:
    """Return NAME/VERSION for each run that is, or is the parent of, the source of a model version."""
    client = MlflowClient(tracking_uri=uri, registry_uri=uri)
    found, token = dict[str, str](), None
    while True:
        page = client.search_model_versions(max_results=PAGE, page_token=token)
        found |= {version.run_id: f"{version.name}/{version.version}" for version in page if version.run_id}
        if not (token := page.token):
            break
    for run_id, version in [*found.items()]:
        try:
            if parent := client.get_run(run_id).data.tags.get("mlflow.parentRunId"):
                found.setdefault(parent, version)
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
    return found


QUERIES: Mapping[str, Callable[..., str | None]] = {
    "model": fetch_model,
    "search": fetch_search,
    "source-run": find_source_run,
    "versions": lambda: json.dumps(list_versions(sys.stdin.read())),
}


def main() -> None:
    query, *arguments = sys.argv[1:]
    logging.disable(logging.WARNING)
    try:
        print(QUERIES[query](*arguments) or "")
    except Exception as error:  # report any MLflow or storage error as one line
        print((" ".join(str(error).split()) or type(error).__name__)[:500], file=sys.stderr)
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
