"""Redirection of MLflow's own logging calls to the present scope. Imported only after user code has imported MLflow.

Within a scope, MLflow's active run is a stand-in whose store and artifact repository write to the scope's destination.
MLflow still validates and encodes everything, and reads of other runs and models still reach the user's server.
"""

from __future__ import annotations

import io
import json
import posixpath
from collections.abc import Callable, Sequence
from functools import cached_property, partial, wraps
from itertools import groupby
from pathlib import Path
from typing import Any

from mlflow.entities import Experiment, FileInfo, LoggedModel, Run, RunTag
from mlflow.exceptions import MlflowException
from mlflow.store.artifact.artifact_repo import ArtifactRepository
from mlflow.store.artifact.artifact_repository_registry import _artifact_repository_registry
from mlflow.store.entities.paged_list import PagedList
from mlflow.tracking import fluent
from mlflow.tracking._model_registry.client import ModelRegistryClient
from mlflow.tracking._tracking_service.utils import _tracking_store_registry
from mlflow.utils.async_logging.run_operations import RunOperations
from mlflow.utils.validation import _validate_metric

from ripieno._shared.run_logging.log_functions import (
    log_file,
    log_text,
    write_file,
    write_metrics,
    write_model,
    write_strings,
)
from ripieno._shared.run_logging.mlflow_function_redirection import (
    EXPERIMENT,
    EXPERIMENT_ID,
    ROOT,
    RUN_ID,
    call_by_scope,
    get_run,
    run_tags,
    start_run,
)
from ripieno._shared.run_logging.scope import get_scope

MODEL_PREFIX = "m-ripieno-"
ID_KEYWORDS = ("run_id", "model_id", "experiment_id", "experiment_ids")
TABLE_SUFFIXES, MAX_TABLE_BYTES = (".json", ".parquet"), 16 << 20

_tables: dict[str, bytes] = {}  # by qualified name; `log_table` reads a table back in order to append to it
_models: dict[str, LoggedModel] = {}


def install() -> None:
    """Patch MLflow. Outside of a scope it behaves as before. Raises AttributeError if its internals have changed."""
    get_store, get_stack = _tracking_store_registry.get_store, fluent._active_run_stack.get
    _artifact_repository_registry.register(ROOT.partition(":")[0], _Artifacts)
    _tracking_store_registry.get_store = call_by_scope(get_store, lambda *a, **k: _Store(partial(get_store, *a, **k)))
    fluent._active_run_stack.get = call_by_scope(get_stack, lambda: [start_run()])
    ModelRegistryClient.create_model_version = _refuse_own_models(ModelRegistryClient.create_model_version)


def _refuse_own_models(create_version: Callable[..., Any]) -> Any:
    """Guard the registry against versions of the stand-in run's models, which nobody could load."""

    @wraps(create_version)
    def create(*arguments: Any, **keywords: Any) -> Any:
        if keywords.get("run_id") == RUN_ID or keywords.get("model_id") in _models:
            raise MlflowException(
                "a task or objective cannot register a model that it has logged, because that model has no ID in "
                "MLflow yet. Use the spec key registered_as, or register the logged model after the run."
            )
        return create_version(*arguments, **keywords)

    return create


class _RunCalls:
    """The store's methods for the stand-in run, its experiment and its models. Each takes their ID first."""

    def get_run(self, run_id: str) -> Run:
        return get_run()

    def log_batch(
        self, run_id: str, metrics: Sequence[Any] = (), params: Sequence[Any] = (), tags: Sequence[Any] = ()
    ) -> RunOperations:
        for metric in metrics:
            _validate_metric(metric.key, metric.value, metric.timestamp, metric.step)
        for (step, timestamp_ms), group in groupby(metrics, lambda metric: (metric.step, metric.timestamp)):
            write_metrics({metric.key: metric.value for metric in group}, step, timestamp_ms)
        write_strings("params", {param.key: param.value for param in params})
        write_strings("tags", {tag.key: tag.value for tag in tags})
        if not _is_muted():
            run_tags.update((tag.key, tag.value) for tag in tags)
        return RunOperations([])

    def log_metric(self, run_id: str, metric: Any) -> RunOperations:
        return self.log_batch(run_id, metrics=[metric])

    def log_param(self, run_id: str, param: Any) -> RunOperations:
        return self.log_batch(run_id, params=[param])

    def set_tag(self, run_id: str, tag: Any) -> RunOperations:
        return self.log_batch(run_id, tags=[tag])

    def delete_tag(self, run_id: str, key: str) -> None:
        self.set_tag(run_id, RunTag(key, ""))

    def log_inputs(self, run_id: str, datasets: Sequence[Any] | None = None, models: object = None) -> None:
        for dataset_input in datasets or ():
            log_text(
                json.dumps(dataset_input.to_dictionary(), indent=2), f"datasets/{dataset_input.dataset.digest}.json"
            )

    def get_logged_model(self, model_id: str, *_: object, **__: object) -> LoggedModel:
        return _models[model_id]

    def finalize_logged_model(self, model_id: str, status: object = "READY") -> LoggedModel:
        if str(status) == "READY":
            write_model(_models[model_id].name)
        return _models[model_id]

    def get_experiment(self, experiment_id: str) -> Experiment:
        return EXPERIMENT

    def search_logged_models(self, *_: object, **__: object) -> PagedList:
        return PagedList([], None)

    def ignore(self, *_: object, **__: object) -> None:
        """Ripieno sets the run's status, and links a model to the run once it is finalized."""

    log_batch_async, log_metric_async, log_param_async, set_tag_async = log_batch, log_metric, log_param, set_tag
    set_experiment_tag = set_logged_model_tags = ignore
    update_run_info = log_outputs = record_logged_model = log_logged_model_params = ignore


class _Store:
    """A tracking store that handles the stand-in run, and opens the real store only for other requests."""

    def __init__(self, open_real: Callable[[], Any]) -> None:
        self._open_real = open_real

    def create_run(self, *_: object, **__: object) -> Run:
        return get_run()

    def create_logged_model(self, experiment_id: str, name: str | None = None, **_: object) -> LoggedModel:
        name = name or "model"
        model = LoggedModel(EXPERIMENT_ID, MODEL_PREFIX + name, name, ROOT + name, 0, 0, source_run_id=RUN_ID)
        _models[model.model_id] = model
        return model

    def end_async_logging(self) -> None:
        """Do nothing, because nothing is buffered."""

    flush_async_logging = shut_down_async_logging = end_async_logging

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(_RunCalls, name):
            return getattr(self._real, name)

        def call(*arguments: Any, **keywords: Any) -> Any:
            id_ = arguments[0] if arguments else next((v for k, v in keywords.items() if k in ID_KEYWORDS), None)
            is_write = name.startswith(("log_", "set_", "update_", "delete_"))
            is_ours = id_ in (RUN_ID, EXPERIMENT_ID, [EXPERIMENT_ID], *_models) or (is_write and _is_muted())
            return getattr(_RunCalls() if is_ours else self._real, name)(*arguments, **keywords)

        return call

    @cached_property
    def _real(self) -> Any:
        return self._open_real()


class _Artifacts(ArtifactRepository):  # type: ignore[misc]
    """The artifact repository of the stand-in run and its models."""

    def log_artifact(self, local_file: str, artifact_path: str | None = None) -> None:
        file = Path(local_file)
        name = self._get_name(artifact_path, file.name)
        log_file(file, name)
        if not _is_muted() and file.suffix in TABLE_SUFFIXES and file.stat().st_size <= MAX_TABLE_BYTES:
            _tables[_qualify(name)] = file.read_bytes()
            while sum(map(len, _tables.values())) > 4 * MAX_TABLE_BYTES:
                del _tables[next(iter(_tables))]

    def log_artifacts(self, local_dir: str, artifact_path: str | None = None) -> None:
        log_file(local_dir, self._get_name(artifact_path))

    def _log_artifact_async(self, filename: str, artifact_path: str | None = None, artifact: Any = None) -> Any:
        file = io.BytesIO()
        artifact.save(file, Path(filename).suffix[1:])  # MLflow sends only images this way
        file.seek(0)
        write_file(self._get_name(artifact_path, filename), file)
        return RunOperations([])

    def list_artifacts(self, path: str | None = None) -> list[FileInfo]:
        folder = _qualify(self._get_name(path)).rstrip("/")
        inside = (name for name in _tables if posixpath.dirname(name) == folder)
        return [FileInfo(posixpath.join(path or "", posixpath.basename(name)), False, None) for name in inside]

    def _download_file(self, remote_file_path: str, local_path: str) -> None:
        if (contents := _tables.get(_qualify(self._get_name(remote_file_path)))) is None:
            raise FileNotFoundError(
                f"the MLflow artifact {remote_file_path} cannot be downloaded while the run is in progress; keep a "
                "local copy if your code needs the file again"
            )
        Path(local_path).write_bytes(contents)

    def _get_name(self, *parts: str | None) -> str:
        return "/".join(filter(None, [self.artifact_uri.partition(":")[2].strip("/"), *parts]))


def _qualify(name: str) -> str:
    scope = get_scope()
    return scope.prefix + name if scope else name


def _is_muted() -> bool:
    scope = get_scope()
    return scope is None or scope.destination is None
