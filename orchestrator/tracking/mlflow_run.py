"""Creation of and logging to one MLflow run. Imported by the writer process only."""

from __future__ import annotations

import contextlib
import fcntl
import getpass
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import wraps
from math import isinf, nan
from pathlib import Path
from typing import Any

from mlflow import MlflowClient
from mlflow.entities import Metric, Param, RunStatus, RunTag
from mlflow.exceptions import MlflowException
from mlflow.utils.mlflow_tags import MLFLOW_PARENT_RUN_ID

from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.mlflow_uris import SQLITE, locate_local_artifacts
from ripieno.orchestrator.engine.storage.uris import redact_spec
from ripieno.orchestrator.runtime.result_files.run_id_file import ParentMissing, load_identity, save_identity
from ripieno.orchestrator.tracking.access_problems import ExperimentDeleted
from ripieno.orchestrator.tracking.empty_database import reuse_empty_database
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_writer_connection import Hello
from ripieno.orchestrator.tracking.name_sanitizing import sanitize_name
from ripieno.orchestrator.tracking.params_and_tags import (
    CHANGED,
    VALUE_LENGTH,
    get_section,
    get_start_ms,
    make_params,
    make_rule_tags,
    make_tags,
    read_queue_tags,
)
from ripieno.orchestrator.tracking.request_timeouts import LONGEST_TIMEOUT_S, UPLOAD_TIMEOUT_S, extend_timeout

# selects the experiment's default page in the MLflow UI
TRAINING = {"mlflow.experimentKind": "custom_model_development"}
RESULTS = "results"  # folder of the uploaded files
_STATUS = {"done": "FINISHED", "failed": "FAILED"}  # any other outcome: KILLED

MAX_PARENT_TAGS = 50


def _allow_slow_upload(method: Callable[..., None]) -> Callable[..., None]:
    @wraps(method)
    def upload(*arguments: Any, **keywords: Any) -> None:
        with extend_timeout(UPLOAD_TIMEOUT_S):
            method(*arguments, **keywords)

    return upload


class _Client(MlflowClient):  # type: ignore[misc]
    """A client whose uploads may take long: a server answers only after it has passed the file on to its store."""

    log_artifact = _allow_slow_upload(MlflowClient.log_artifact)
    log_artifacts = _allow_slow_upload(MlflowClient.log_artifacts)
    log_model_artifact = _allow_slow_upload(MlflowClient.log_model_artifact)
    log_model_artifacts = _allow_slow_upload(MlflowClient.log_model_artifacts)


def make_metric(point: Point, **links: str | None) -> Metric:
    """Return a point for MLflow. An infinity becomes NaN, since MLflow would store it as the largest finite number."""
    return Metric(point.key, nan if isinf(point.value) else point.value, point.timestamp_ms, point.step, **links)


class MlflowRun:
    """An MLflow run. MLflow's errors pass through, and every method is safe to retry."""

    def __init__(self, client: MlflowClient, run_id: str) -> None:
        self.client, self.run_id = client, run_id

    def log(self, points: Sequence[Point], params: Sequence[Param] = ()) -> None:
        """Log points. MLflow takes 1,000 per request and ignores duplicates."""
        self.client.log_batch(self.run_id, metrics=[*map(make_metric, points)], params=params, synchronous=True)

    def read_logged(self, key: str) -> set[tuple[int, int]]:
        """Return (timestamp_ms, step) of every logged value of a metric."""
        return {(metric.timestamp, metric.step) for metric in self.client.get_metric_history(self.run_id, key)}

    def is_active(self) -> bool:
        """Return whether the run exists and has not been deleted."""
        return _is_active(self.client, self.run_id)

    def upload(self, folder: Path) -> None:
        """Upload a folder's files, replacing earlier ones. Raises FileNotFoundError."""
        if not folder.is_dir():
            raise FileNotFoundError(f"{folder} is not a folder")
        self.client.log_artifacts(self.run_id, str(folder), RESULTS)

    def upload_spec(self, started: Started) -> None:
        """Upload the spec without its credentials."""
        text = json.dumps(redact_spec(started.spec), indent=2, ensure_ascii=False)
        self.client.log_text(self.run_id, text, "spec.json")

    def add_params(self, params: Mapping[str, str]) -> None:
        """Log parameters. A second value of one goes to a tag."""
        stored = self.client.get_run(self.run_id).data.params
        self.log((), [Param(name, text) for name, text in params.items() if name not in stored])
        self.set_tags({CHANGED + name: text for name, text in params.items() if stored.get(name, text) != text})

    def set_tags(self, tags: Mapping[str, str]) -> None:
        run_tags = [RunTag(sanitize_name(name), text[:VALUE_LENGTH]) for name, text in tags.items()]
        self.client.log_batch(self.run_id, tags=run_tags, synchronous=True)

    def delete_tags(self, names: Iterable[str]) -> None:
        """Delete those of these tags that the run has."""
        for name in self.client.get_run(self.run_id).data.tags.keys() & names:
            self.client.delete_tag(self.run_id, name)

    def end(self, outcome: str, ended_ms: int | None, tags: Mapping[str, str]) -> None:
        self.set_tags({**tags, "ripieno.outcome": outcome})
        self.client.set_terminated(self.run_id, _STATUS.get(outcome, "KILLED"), ended_ms)


def open_run(hello: Hello, started: Started) -> MlflowRun:
    """Find or create the MLflow run, and mark it as running.

    The run is found by the id in its folder, or by its tags in case an engine died before saving the id.

    Raises:
        ExperimentDeleted: The experiment must be restored first.
        ParentMissing: The parent run is not in MLflow yet.
    """
    client, experiment_id = open_experiment(hello.uri, hello.experiment)
    run_id = load_identity(hello.folder, hello.uri)
    if not run_id or not _is_active(client, run_id):
        run_id = _find_run_by_tags(client, experiment_id, started) or _create_run(client, experiment_id, started, hello)
        spec = redact_spec(started.spec)
        client.log_batch(run_id, params=[Param(*pair) for pair in make_params(spec).items()], synchronous=True)
        save_identity(hello.folder, hello.uri, run_id)
    for name, value in make_rule_tags(started).items():
        client.set_tag(run_id, name, value)
    client.update_run(run_id, status=RunStatus.to_string(RunStatus.RUNNING))
    return MlflowRun(client, run_id)


def open_experiment(uri: str, name: str) -> tuple[MlflowClient, str]:
    """Return a client and the ID of the experiment, which is created if necessary. Raises ExperimentDeleted."""
    with lock_database(uri):
        with reuse_empty_database(uri):
            client = _Client(uri)
        return client, _get_or_create_experiment(client, uri, name)


def _create_run(client: MlflowClient, experiment_id: str, started: Started, hello: Hello) -> str:
    tags = make_tags(started)
    if hello.parent is not None:
        tags[MLFLOW_PARENT_RUN_ID] = load_identity(hello.parent, hello.uri)
        if not tags[MLFLOW_PARENT_RUN_ID]:
            raise ParentMissing(hello.parent.name)
    with contextlib.suppress(KeyError, OSError):  # the uid has no passwd entry in this container
        tags["mlflow.user"] = getpass.getuser()
    if parent_id := get_section(started.spec, "tracking").get("parent_run_id"):
        tags.setdefault(MLFLOW_PARENT_RUN_ID, parent_id)
        with contextlib.suppress(MlflowException, KeyError):  # after `track sync --to`, the parent is elsewhere
            tags["mlflow.user"] = client.get_run(parent_id).data.tags["mlflow.user"]
    for name in get_section(started.spec, "schedule").get("after", ())[:MAX_PARENT_TAGS]:
        tags[sanitize_name(f"ripieno.after.{name}")] = load_identity(hello.folder.with_name(name), hello.uri)
    tags |= read_queue_tags()
    with extend_timeout(LONGEST_TIMEOUT_S):  # a request that is repeated after a timeout creates a second run
        run = client.create_run(experiment_id, get_start_ms(started), tags, run_name=started.run)
    return str(run.info.run_id)


def _find_run_by_tags(client: MlflowClient, experiment_id: str, started: Started) -> str:
    """Return the id of the run with this name and start time, or "". Names alone are unique only per state folder."""
    query = f"tags.`ripieno.run` = '{started.run}' AND tags.`ripieno.started_at` = '{started.started_at}'"
    found = client.search_runs([experiment_id], query, max_results=1)
    return str(found[0].info.run_id) if found else ""


def _is_active(client: MlflowClient, run_id: str) -> bool:
    """Return whether the run exists and has not been deleted."""
    try:
        return bool(client.get_run(run_id).info.lifecycle_stage == "active")
    except MlflowException as error:
        if error.error_code == "RESOURCE_DOES_NOT_EXIST":
            return False
        raise


def _get_or_create_experiment(client: MlflowClient, uri: str, name: str) -> str:
    found = client.get_experiment_by_name(name)
    if found is not None:
        if found.lifecycle_stage != "active":
            raise ExperimentDeleted(uri, name, str(found.experiment_id))
        return str(found.experiment_id)
    try:
        return str(client.create_experiment(name, _get_artifact_location(uri), TRAINING))
    except MlflowException as error:
        if error.error_code != "RESOURCE_ALREADY_EXISTS":
            raise
        return str(client.get_experiment_by_name(name).experiment_id)


def _get_artifact_location(uri: str) -> str | None:
    """Return a new experiment's artifact location: next to a SQLite database, or None for the server's default."""
    if not uri.startswith(SQLITE):
        return None
    return locate_local_artifacts(Path(uri.removeprefix(SQLITE))).as_uri()


@contextlib.contextmanager
def lock_database(uri: str) -> Iterator[None]:
    """Lock a SQLite database, which concurrent runs would corrupt by creating and migrating it at once."""
    if not uri.startswith(SQLITE):
        yield
        return
    database = Path(uri.removeprefix(SQLITE))
    database.parent.mkdir(parents=True, exist_ok=True)
    with database.with_name(database.name + ".lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # released when the file is closed
        yield
