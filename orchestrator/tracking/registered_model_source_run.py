"""Lookup of a registered model's source run.

Like `fetch_model`, this is a separate program. It takes a tracking URI and `models:/…`, and prints the run id.
"""

from __future__ import annotations

import logging
import sys

from mlflow import MlflowClient

REGISTRY = "models:/"


def find_source_run(uri: str, registered: str) -> str:
    """Return the run id for models:/NAME@ALIAS, models:/NAME/VERSION or models:/NAME/latest."""
    client = MlflowClient(tracking_uri=uri, registry_uri=uri)
    name, separator, alias = registered.removeprefix(REGISTRY).partition("@")
    if separator:
        return str(client.get_model_version_by_alias(name, alias).run_id)
    name, _, version = name.rpartition("/")
    if version == "latest":
        version = str(max(int(each.version) for each in client.search_model_versions(f"name = '{name}'")))
    return str(client.get_model_version(name, version).run_id)


def main() -> None:
    uri, registered = sys.argv[1:]
    logging.disable(logging.WARNING)
    try:
        print(find_source_run(uri, registered))
    except Exception as error:  # report any MLflow or storage error as one line
        print((" ".join(str(error).split()) or type(error).__name__)[:500], file=sys.stderr)
        raise SystemExit(1) from None


if __name__ == "__main__":
    main()
