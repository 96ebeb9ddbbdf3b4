"""A program that reads a tracking URI from stdin and prints the registered model versions by MLflow run ID, as JSON."""

from __future__ import annotations

import json
import logging
import sys

from mlflow import MlflowClient
from mlflow.exceptions import MlflowException

PAGE = 1000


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


def main() -> None:
    logging.disable(logging.WARNING)
    try:
        print(json.dumps(list_versions(sys.stdin.read())))
    except Exception as error:  # report any MLflow or storage error as one line
        print((" ".join(str(error).split()) or type(error).__name__)[:300], file=sys.stderr)
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
