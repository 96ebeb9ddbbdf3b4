"""Checks that MLflow can record a run at all. They do not import MLflow, and an unreachable server passes."""

from __future__ import annotations

import json
import os
import shlex
import sqlite3
from base64 import b64encode
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlencode, urlsplit

import structlog

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.storage.uris import redact_credentials

if TYPE_CHECKING:
    from ripieno.orchestrator.spec import Spec

TIMEOUT_S = 2.0
SQLITE = "sqlite:///"
DATABASES = ("postgresql", "mysql", "mssql")
QUERY = "SELECT experiment_id, lifecycle_stage FROM experiments WHERE name = :name"


class ExperimentDeleted(BadInput):
    """The experiment is in MLflow's trash, where it still blocks its name."""

    def __init__(self, uri: str, name: str, id_: str) -> None:
        super().__init__(uri, name, id_)
        self.uri, self.name, self.id = uri, name, id_

    def __str__(self) -> str:
        uri = shlex.quote(redact_credentials(self.uri))
        return (
            f"the MLflow experiment {self.name!r} is deleted and accepts no new runs. Restore it with "
            f"`MLFLOW_TRACKING_URI={uri} mlflow experiments restore --experiment-id {self.id}`, or set "
            "tracking.experiment to another name for new runs"
        )


def describe_file_store(uri: str) -> str:
    """Return why MLflow refuses this URI if it names a folder, or ""."""
    is_folder = uri.lower().startswith("file:") or ("://" not in uri and uri != "databricks")
    if not is_folder or os.environ.get("MLFLOW_ALLOW_FILE_STORE", "").lower() in ("true", "1"):
        return ""
    return (
        f"{redact_credentials(uri)!r} names a folder, and MLflow no longer records runs in folders. Use a database "
        "such as sqlite:///mlflow.db, or a server such as http://HOST:5000"
    )


def require_experiment(spec: Spec) -> None:
    """Raise ExperimentDeleted if MLflow would refuse a run of this spec."""
    uri, tracking = spec.tracking_uri(Path(spec.state)), spec.tracking
    if tracking.enabled and (deleted := find_deleted_experiment(uri, tracking.experiment)):
        raise deleted


def warn_of_deleted_experiment(spec: Spec) -> None:
    """Log what `require_experiment` would raise. A run that has begun never depends on MLflow."""
    try:
        require_experiment(spec)
    except ExperimentDeleted as deleted:
        structlog.get_logger().warning("not_recorded_until_restored", message=str(deleted))


def find_deleted_experiment(uri: str, name: str) -> ExperimentDeleted | None:
    """Return the problem if the experiment is known to be deleted. Takes at most `TIMEOUT_S`."""
    found: list[ExperimentDeleted] = []

    def look_up() -> None:
        with suppress(Exception):  # the writer process reports every other problem
            rows = _query(uri, name)
            if rows and all(stage == "deleted" for _, stage in rows):
                found.append(ExperimentDeleted(uri, name, str(rows[0][0])))

    thread = Thread(target=look_up, name="experiment check", daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    return next(iter(found), None)


def _query(uri: str, name: str) -> Sequence[Any]:
    """Return the ID and lifecycle stage of the experiments with this name."""
    if uri.startswith(SQLITE):
        file = Path(uri.removeprefix(SQLITE).partition("?")[0]).resolve().as_uri()
        with closing(sqlite3.connect(f"{file}?mode=ro", TIMEOUT_S, uri=True)) as database:
            return database.execute(QUERY, {"name": name}).fetchall()
    if uri.startswith(DATABASES):
        import sqlalchemy

        with sqlalchemy.create_engine(uri, poolclass=sqlalchemy.NullPool).connect() as connection:
            return connection.execute(sqlalchemy.text(QUERY), {"name": name}).all()
    return _ask_server(uri, name) if uri.startswith(("http://", "https://")) else ()


def _ask_server(uri: str, name: str) -> Sequence[Any]:
    import ssl
    from urllib.request import Request, urlopen

    parts, variables = urlsplit(uri), os.environ
    user = unquote(parts.username or "") or variables.get("MLFLOW_TRACKING_USERNAME")
    password = unquote(parts.password or "") or variables.get("MLFLOW_TRACKING_PASSWORD", "")
    server = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
    request = Request(f"{server}/api/2.0/mlflow/experiments/get-by-name?{urlencode({'experiment_name': name})}")
    if user:
        request.add_unredirected_header("Authorization", f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}")
    elif token := variables.get("MLFLOW_TRACKING_TOKEN"):
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    context = ssl.create_default_context(cafile=variables.get("MLFLOW_TRACKING_SERVER_CERT_PATH"))
    with urlopen(request, timeout=TIMEOUT_S, context=context) as answer:
        experiment = json.load(answer)["experiment"]
    return [(experiment["experiment_id"], experiment["lifecycle_stage"])]
