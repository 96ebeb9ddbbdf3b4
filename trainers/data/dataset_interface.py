"""The model interface that a task's dataset implies, and the reading of a dataset for a trained model's interface."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any

import pyarrow as pa
import torch
from msgspec.structs import replace
from torch import Tensor
from torch.utils.data import Subset

from ripieno.trainers.data.arrow.column_readers import VariableLengthColumn
from ripieno.trainers.data.arrow.dataset import ArrowData
from ripieno.trainers.data.arrow.transform_recording import probe_targets, record_transform
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.model_interface import TARGET_TRANSFORM, ModelInterface, find_differences, flatten_names, to_plain
from ripieno.trainers.standalone_predictor import run_steps
from ripieno.trainers.tabular_files.column_types import select_schema
from ripieno.trainers.tasks.default_prediction_columns import Targets
from ripieno.trainers.tasks.metrics import INTEGER_DTYPES
from ripieno.trainers.tasks.task_base_class import Task


def unwrap_subsets(data: Any) -> Any:
    """Return the dataset inside any number of `Subset`s."""
    while type(data) is Subset:
        data = data.dataset
    return data


def read_raw_targets(data: Any, indices: Tensor) -> Tensor | None:
    """Return these samples' untransformed numeric targets, if the dataset is an `ArrowData` that has them."""
    while type(data) is Subset:
        data, indices = data.dataset, torch.tensor([int(data.indices[index]) for index in indices.tolist()])
    return data._gather_targets(indices) if type(data) is ArrowData else None


def describe_dataset(data: Any) -> ModelInterface:
    """Return a dataset's class names and, for an `ArrowData`, its columns and preprocessing."""
    data = unwrap_subsets(data)
    interface = ModelInterface(classes=[*map(to_plain, Targets.from_dataset(data).classes)])
    if type(data) is not ArrowData:
        return interface
    columns: Any = [entry if isinstance(entry, str) else list(entry) for entry in data.columns[:-1] or data.columns]
    nulls, names = data._selection.nulls, flatten_names(columns)
    fills = {name: to_plain(nulls[name]) for name in names if isinstance(nulls, Mapping) and name in nulls}
    transform, rows = record_transform(data), torch.zeros(2, dtype=torch.int64)
    interface = replace(interface, kind="table", columns=columns, fills=fills, transform=transform)
    interface = replace(interface, target_probe=probe_targets(data))
    if transform is None or transform.steps is None:
        return replace(interface, prepared_by="data")
    forms = [
        ("image" if isinstance(reader, VariableLengthColumn) else str(x.numpy().dtype), list(x.shape[1:]))
        for reader, x in zip(data._columns[: len(columns)], data._gather(rows), strict=False)
    ]
    all_floats = all(
        map(pa.types.is_floating, select_schema({file.file: file.schema for file in data._sources}, names).types)
    )
    return replace(interface, forms=forms, classifies=has_class_indices(data), all_floats=all_floats)


def has_class_indices(data: ArrowData) -> bool:
    """Return whether the targets are one integer per row, after the transform."""
    rows = torch.zeros(2, dtype=torch.int64)
    target = (data.batch_of(rows) if data.transform else data._gather(rows))[-1]
    return isinstance(target, Tensor) and target.dtype in INTEGER_DTYPES and target.dim() == 1


def conform_dataset(task: Task, data: Any) -> Any:
    """Return an `ArrowData` that has the classes, columns and preprocessing of `task._trained`, or else `data`.

    Another task than the one that trained the model keeps its own preprocessing, and every task keeps its transform of
    the targets. `predict` and sites refuse the differences that remain.

    Raises:
        DataInvalid: The model's transform is needed, but was not recorded.
    """
    trained, name = task._trained, f"{type(task).__name__}.data"
    if trained.kind == "table" and type(data) is Subset:
        data = copy(data)
        data.dataset = conform_dataset(task, data.dataset)
    if trained.kind != "table" or type(data) is not ArrowData:
        return data
    own = describe_dataset(data)
    found = {difference.subject: difference for difference in find_differences(trained, own)}
    found.pop(TARGET_TRANSFORM, None)
    is_reordered = "input columns" in found and found["input columns"].is_reordering
    follows = is_reordered or trained.task == type(task).__name__
    path, _, transform, cache, clients, classes, nulls, strings = data._arguments
    columns: Any = data.columns
    if "classes" in found:
        values = dict(zip(flatten_names(own.classes), classes, strict=True))
        classes = [*[values.pop(str(label), label) for label in trained.classes], *values.values()]
    if follows:
        columns = [*trained.columns, *data.columns[len(own.columns) :]]
        if isinstance(nulls, Mapping):
            nulls = {key: nulls[key] for key in flatten_names(columns) if key in nulls} | trained.fills
        if changed := found.get("transform") or found.get("input columns"):
            if not (trained.transform and trained.transform.steps and own.transform):
                fix = "The transform could not be saved with the model, so restore the data and code of the training"
                raise DataInvalid(name, f"{changed.describe('the model', 'the dataset')}. {fix}")
            transform = _make_transform(trained, data)
    unchanged = data._inverse_transform, data._encoding
    return ArrowData(path, columns, transform, cache, clients, classes, nulls, strings, *unchanged) if found else data


def _make_transform(trained: ModelInterface, data: ArrowData) -> Any:
    """Return the recorded transform of the inputs, combined with the dataset's own transform of the targets."""
    count, steps = len(trained.columns), trained.transform.steps if trained.transform else None

    def transform(*columns: Any) -> tuple[Any, ...]:
        inputs, targets = run_steps(steps or (), columns[:count]), columns[count:]
        if targets and data.transform:
            targets = (data.transform(*columns)[-1],)
        return *inputs, *targets

    return transform
