"""The final model as an MLflow LoggedModel, with its safetensors file."""

from __future__ import annotations

import hashlib
import logging
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import torch
from mlflow.entities import LoggedModel, LoggedModelStatus
from mlflow.models import Model
from torch import nn

from ripieno.orchestrator.tracking.final_results_payload import ModelFiles
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.mlflow_searches import FINAL_MODEL, list_logged_models
from ripieno.orchestrator.tracking.model_export_on_worker import export_on_worker
from ripieno.orchestrator.tracking.model_linking import get_or_create_model
from ripieno.orchestrator.tracking.pytorch_flavor import export_traced
from ripieno.orchestrator.tracking.transformers_flavor import export_classifier, export_text_model, is_text_model
from ripieno.orchestrator.workers.model_loading import load_trained_model
from ripieno.run_logging import mute_logging
from ripieno.trainers import Context, Split, Task
from ripieno.trainers.tasks.example_model_inputs import Call, load_call, record_call
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.huggingface_export import is_adapter
from ripieno.trainers.tensors.allocator_tuning import memory_bytes

NAME = FINAL_MODEL
EXPORT_ERROR = "ripieno.export_error"
"""The tag of a logged model that MLflow cannot load, with the reason."""

DIGEST = "ripieno.file_sha256"
"""The tag with the hash of the safetensors file. A run that lost its disk may train its last steps again."""

EXPORT_COPIES = 3  # the model, its serialized form, and the copy that is loaded to check it
PROBES = 8  # batches that are searched for other input shapes
_log = logging.getLogger("ripieno.tracking")


class Export(NamedTuple):
    """A model in MLflow's format on the local disk, or with a `remark`, the reason why there is none."""

    folder: tempfile.TemporaryDirectory[str]
    remark: str


def log_model(
    run: MlflowRun, files: ModelFiles, paths: Sequence[str], final: Sequence[Point], exported: Export | None = None
) -> str:
    """Log a run's model once, linked to the run and to its `final` metrics. Safe to retry.

    `paths` are searched first for the task. `exported` is the result of an earlier `export_model`, if any. Returns a
    warning if only the safetensors file could be logged, else "". The next call then tries the export again.

    Cost: 1 to 3 s for a small model, mostly in torch.export.
    """
    logged = get_or_create_model(run, NAME)
    with files.weights.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    has_weights = logged.status == LoggedModelStatus.READY and logged.tags.get(DIGEST, digest) == digest
    if has_weights and EXPORT_ERROR not in logged.tags:
        return ""
    folder, remark = exported or export_model(run, files, paths)
    if remark:
        run.client.set_logged_model_tags(logged.model_id, {EXPORT_ERROR: remark})
    else:
        run.client.log_model_artifacts(logged.model_id, str(Path(folder.name, NAME)))
        if EXPORT_ERROR in logged.tags:
            run.client.delete_logged_model_tag(logged.model_id, EXPORT_ERROR)
    if not has_weights:
        run.client.log_model_artifact(logged.model_id, str(files.weights))
        run.log(final, model_id=logged.model_id)
        run.client.set_logged_model_tags(logged.model_id, {DIGEST: digest})
        run.client.finalize_logged_model(logged.model_id, LoggedModelStatus.READY)
    folder.cleanup()
    return remark


def export_model(run: MlflowRun, files: ModelFiles, paths: Sequence[str]) -> Export:
    """Do the slow part of `log_model`, which needs neither the final metrics nor the artifact store."""
    logged, folder = get_or_create_model(run, NAME), tempfile.TemporaryDirectory()
    try:
        with mute_logging():
            if not export_on_worker(_write_flavor, files, Path(folder.name, NAME), logged):
                _write_flavor(files, paths, Path(folder.name, NAME), logged)
    except Exception as error:  # from the user's code, torch.export or transformers
        _log.warning("export_failed", exc_info=True)
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        return Export(folder, f"The model could not be exported, so MLflow has only its safetensors file ({reason}).")
    return Export(folder, "")


def _write_flavor(files: ModelFiles, paths: Sequence[str], folder: Path, logged: LoggedModel) -> None:
    """Write and check a model that MLflow can load.

    The text model of a HuggingFaceTask, or one with an adapter, gets the transformers flavor. Other models are traced;
    a text model that cannot be traced gets the transformers flavor too. The metadata has the classes and columns.
    """
    if (needed_bytes := EXPORT_COPIES * files.weights.stat().st_size) > memory_bytes():
        raise MemoryError(
            f"exporting the model needs {needed_bytes / 1e9:,.1f} GB, which is more than this host's memory"
        )
    task, model = load_trained_model(files.task, files.arguments, files.weights, paths, for_export=True)
    interface, is_text = task._trained, is_text_model(task, model)
    is_media = isinstance(task, HuggingFaceTask) and bool(task._media_kind and interface.kind)
    is_media = is_media and interface.prepared_by != "collate" and hasattr(model, "save_pretrained")
    if not (is_text and (isinstance(task, HuggingFaceTask) or is_adapter(model))):
        try:
            export_traced(model, _collect_calls(task, model, load_call(files.example)), folder, logged, interface)
        except Exception:
            if not (is_text or is_media):
                raise
            shutil.rmtree(folder, ignore_errors=True)
    if is_media:
        export_classifier(task, model, load_call(files.example), folder, logged)
    elif not folder.exists():
        export_text_model(task, model, folder, logged)
    mlmodel = Model.load(str(folder))
    known = {"classes": interface.classes, "columns": interface.columns, "inputs": interface.input_warning}
    mlmodel.metadata = (mlmodel.metadata or {}) | {name: value for name, value in known.items() if value}
    mlmodel.save(str(folder / "MLmodel"))


def _collect_calls(task: Task, model: nn.Module, example: Call) -> list[Call]:
    """Return the example and, if the task collates its own batches, calls with other shapes from its training data."""

    def get_shapes(call: Call) -> tuple[torch.Size, ...]:
        return tuple(tensor.shape for _, tensor in call.tensors())

    calls = {get_shapes(example): example}
    if type(task).collate is not Task.collate:
        with suppress(Exception):  # the data may not be on this machine
            context = Context(task, seed=0)
            indices = torch.linspace(0, context.samples(Split.TRAIN) - 1, 2 * PROBES).long()
            for pair in indices.split(2):
                call = record_call(task, model, context.batch(Split.TRAIN, pair))
                if dict(call.tensors()).keys() == dict(example.tensors()).keys():
                    calls.setdefault(get_shapes(call), call)
    return list(calls.values())


def find_logged_model(run: MlflowRun) -> LoggedModel | None:
    """Return the run's LoggedModel, finished or not, or None."""
    found = list_logged_models(run.client, run.run_id, NAME)
    return found[0] if found else None
