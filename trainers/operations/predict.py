"""Predictions of a classifier or a regression model on part of a split."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.nn.functional import one_hot

from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.standalone_predictor import (
    INDEPENDENT_LOGITS,
    LOGITS,
    PROBABILITIES,
    UNKNOWN_OUTPUTS,
    VALUES,
    compute_probabilities,
)
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.model_outputs import get_logits
from ripieno.trainers.tasks.output_kinds import OUTPUT_KINDS, find_output_kind
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.divided_evaluation import collect_predictions
from ripieno.trainers.training.worker_context import Context


class PredictParams(msgspec.Struct, frozen=True):
    """Predict `count` samples of `split` from `start`. With `optional`, any task but classification gives no output."""

    split: Split
    start: int
    count: int
    model: dict[str, Any]
    optional: bool = False


def predict(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the "predictions" of the input "weights".

    For classification these are "probabilities" [count, classes] and int64 "targets" [count]. For regression they are
    "values" and "targets", both [count, n]. Independent logits become "values" by a sigmoid, and soft targets are
    [count, classes]. "kind" is the position in `OUTPUT_KINDS` of a kind that the targets do not imply.

    Raises:
        PredictionsInvalid: The batches or the outputs fit neither case.
        CallUnknown: There are several inputs, and `Task.loss` does not call the model directly.
        WeightsMismatch, SamplesMissing.
    """
    request = msgspec.convert(params, PredictParams)
    model = context.model(request.model)
    model.load(inputs["weights"])
    span = context.span(request.split, request.start, request.count)
    samples = torch.arange(span.start, span.stop)
    try:
        return {
            "predictions": compute_predictions(model, request.split, samples, context, classes=request.optional)
        }, {}
    except Exception:  # includes errors of a model that cannot be called this way
        if not request.optional:
            raise
        return {}, {}


def compute_predictions(
    model: FlatModel, split: Split, samples: Tensor, context: Context, *, classes: bool = False
) -> Tensors:
    """Return the loaded model's predictions in the format of `predict`. `classes` rejects regression."""
    with context.evaluation_mode():
        model.module.eval()
        compute = partial(context.task._compute_outputs, model.module)
        collect = partial(_collect, model, context, classes=classes)
        return collect_predictions(context, model.module, split, samples, compute, "outputs", collect=collect)


def _collect(
    model: FlatModel, context: Context, batches: Iterator[tuple[int, Any]], order: Tensor | None, *, classes: bool
) -> Tensors:
    predicted, labels = [], []
    for _, batch in batches:
        targets = _validate_targets(context.task._align_targets(model.module, batch), type(context.task).__name__)
        if classes and targets.is_floating_point():
            raise PredictionsInvalid(
                "class predictions are needed, but the task's targets are floats. For classification, use integer "
                "class indices as targets"
            )
        outputs = get_logits(context.task._compute_outputs(model.module, batch))
        if not isinstance(outputs, Tensor):
            raise PredictionsInvalid(f"the model returns {type(outputs).__name__} instead of a tensor")
        kind = "" if classes else _require_known_kind(context.task, model.module, batch, outputs)
        kind = kind or (VALUES if targets.is_floating_point() else LOGITS)
        outputs, targets = _convert_outputs(outputs, targets, kind)
        predicted.append(outputs.cpu())
        labels.append(targets.cpu())
    are_values = kind in (VALUES, INDEPENDENT_LOGITS)
    name = "values" if are_values else "probabilities"
    rows = slice(None) if order is None else order
    found = {name: torch.cat(predicted)[rows], "targets": torch.cat(labels)[rows]}
    if kind in (PROBABILITIES, INDEPENDENT_LOGITS):
        found["kind"] = torch.tensor([OUTPUT_KINDS.index(kind)])
    return found


def _require_known_kind(task: Task, module: nn.Module, batch: Any, outputs: Tensor) -> str:
    kind = find_output_kind(task, module, batch, outputs)
    if kind == UNKNOWN_OUTPUTS:
        name = type(task).__name__
        raise PredictionsInvalid(
            f"{name}.loss does not show what the model returns, so its outputs cannot be combined. Set "
            f"{name}.output_kind to one of {', '.join(OUTPUT_KINDS)}"
        )
    return kind


def _convert_outputs(outputs: Tensor, targets: Tensor, kind: str) -> tuple[Tensor, Tensor]:
    """Return a batch's probabilities or values, and its targets in a form that they can be compared with."""
    if kind not in (VALUES, INDEPENDENT_LOGITS):
        if outputs.dim() != 2 or len(outputs) != len(targets):
            raise PredictionsInvalid(
                f"the model's outputs have shape {list(outputs.shape)}, not [batch, classes]"
                "; return one row of class scores per sample"
            )
        return compute_probabilities(outputs, kind), targets
    outputs = outputs.reshape(len(targets), -1)
    if not targets.is_floating_point():
        targets = (targets if outputs.shape[1] == 1 else one_hot(targets, outputs.shape[1])).to(outputs.dtype)
    return outputs.sigmoid() if kind == INDEPENDENT_LOGITS else outputs, targets.reshape(len(targets), -1)


def _validate_targets(targets: Any, task: str) -> Tensor:
    if isinstance(targets, Tensor):
        if (targets.is_floating_point() and targets.dim()) or (targets.dtype == torch.int64 and targets.dim() == 1):
            return targets
        found = f"{targets.dtype} of shape {list(targets.shape)}"
    else:
        found = "unknown" if targets is None else f"a {type(targets).__name__}"
    raise PredictionsInvalid(
        f"the targets of {task} are {found}, but must be one int64 class index per sample, or floats. Make the "
        f"batches (inputs, targets), or define {task}.select_batch_targets(batch)"
    )
