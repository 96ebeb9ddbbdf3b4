"""The choice of an MLflow flavor for a trained model, and its export in that flavor."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

import torch
from mlflow.entities import LoggedModel
from mlflow.models import Model
from msgspec.structs import replace
from torch import nn

from ripieno._shared.machine_size import measure_machine
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.result_files.final_results_payload import ModelFiles
from ripieno.orchestrator.runtime.workers.model_loading import load_trained_model
from ripieno.orchestrator.tracking.pytorch_flavor import export_traced
from ripieno.orchestrator.tracking.transformers_flavor import export_classifier, export_text_model, is_text_model
from ripieno.trainers import Context, Split, Task, build_model
from ripieno.trainers.merging.io.peft_base_checkpoint import measure_base
from ripieno.trainers.tasks.example_model_inputs import Call, load_call, record_call
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.huggingface_export import is_adapter, is_pretrained_ensemble
from ripieno.trainers.tasks.recorded_outputs import check_outputs
from ripieno.trainers.weights.exported_model import Traced
from ripieno.trainers.weights.model_description import read_description
from ripieno.trainers.weights.model_file import load_model

EXPORT_COPIES = 3  # the model, its serialized form, and the copy that is loaded to check it
BASE_COPIES = 2  # an adapter's base is not serialized in memory
PROBES = 8  # batches that are searched for other input shapes


@dataclass(slots=True)
class _Architecture:
    """What the exports of a search's models share, if those differ only in their weights.

    Attributes:
        task: The task with its tokenizer, unless it keeps a module, which an export may modify.
        calls: The result of `_collect_calls`.
        traced: See `save_traced`.
        checked: See `export_text_model`.
    """

    task: Task | None = None
    calls: list[Call] = field(default_factory=list)
    traced: list[Traced] = field(default_factory=list)
    checked: set[bool] = field(default_factory=set)

    def load(self, files: ModelFiles, paths: Sequence[str]) -> tuple[Task, nn.Module]:
        if self.task is not None:
            return self.task, load_model(build_model(self.task, files.arguments), files.weights).eval()
        task, model = load_trained_model(files.task, files.arguments, files.weights, paths, for_export=True)
        if not any(isinstance(value, nn.Module) for value in vars(task).values()):
            self.task = task
        return task, model


@lru_cache(maxsize=1)
def _find_architecture(example: Path, description: str) -> _Architecture:
    """Return the state for the models of one run, which has this example, that have this description."""
    return _Architecture()


def write_flavor(files: ModelFiles, paths: Sequence[str], folder: Path, logged: LoggedModel) -> None:
    """Write and check a model that MLflow can load.

    The text model of a HuggingFaceTask, or one with an adapter, gets the transformers flavor. Other models are traced;
    a text model that cannot be traced gets the transformers flavor too. The metadata has the classes and columns.
    """
    description = read_description(files.weights)
    base = description.base
    base_bytes = measure_base(base) if base else 0
    _require_memory(files.weights.stat().st_size, base_bytes)
    is_final = files.weights == RunFolder(files.example.parent).model  # a search's other trials share its example
    if is_final:
        _find_architecture.cache_clear()
    key = [files.task, files.arguments, replace(description, base=None).to_metadata()]
    shared = _find_architecture(files.example, json.dumps(key, sort_keys=True))
    task, model = shared.load(files, paths)
    if not base:  # a compressed file is smaller than its model
        _require_memory(sum(parameter.nbytes for parameter in model.parameters()), 0)
    unchecked = check_outputs(model, files.example) if is_final else ""
    interface, is_text = task._trained, is_text_model(task, model)
    is_media = isinstance(task, HuggingFaceTask) and bool(task._media_kind and interface.kind)
    is_media = is_media and interface.prepared_by != "collate" and hasattr(model, "save_pretrained")
    is_ensemble = is_pretrained_ensemble(task, model) and not load_call(files.example).args
    if not is_ensemble and not (is_text and (isinstance(task, HuggingFaceTask) or is_adapter(model))):
        try:
            shared.calls = shared.calls or _collect_calls(task, model, load_call(files.example))
            calls = deepcopy(shared.calls)  # a model may modify its inputs
            export_traced(model, calls, folder, logged, interface, shared.traced)
        except Exception:
            if not (is_text or is_media):
                raise
            shutil.rmtree(folder, ignore_errors=True)
    if is_media or is_ensemble:
        export_classifier(task, model, load_call(files.example), folder, logged)
    elif not folder.exists():
        export_text_model(task, model, folder, logged, shared.checked)
    mlmodel = Model.load(str(folder))
    known = {"classes": interface.classes, "columns": interface.columns, "inputs": interface.input_warning}
    known["outputs_not_checked"] = unchecked
    mlmodel.metadata = (mlmodel.metadata or {}) | {name: value for name, value in known.items() if value}
    mlmodel.save(str(folder / "MLmodel"))


def _require_memory(own_bytes: int, base_bytes: int) -> None:
    """Raise MemoryError if this host cannot export a model whose file refers to a base checkpoint of that size."""
    if (needed_bytes := EXPORT_COPIES * own_bytes + BASE_COPIES * base_bytes) > measure_machine().memory_bytes:
        raise MemoryError(
            f"exporting the model needs {needed_bytes / 1e9:,.1f} GB, which is more than this host's memory"
        )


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
                call = call._replace(kwargs={name: call.kwargs[name] for name in example.kwargs})
                if dict(call.tensors()).keys() == dict(example.tensors()).keys():
                    calls.setdefault(get_shapes(call), call)
    return list(calls.values())
