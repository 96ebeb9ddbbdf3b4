"""What a model predicts on a part of a split: classes, or numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch import Tensor

from trainers.kinds.kind import Json, Outputs
from trainers.merging.errors import PredictionsInvalid
from trainers.models.flat import FlatModel
from trainers.numbers.tensors import Tensors
from trainers.tasks.calls import judged_call
from trainers.tasks.split import Split
from trainers.training.context import Context


class Predict(msgspec.Struct, frozen=True):
    """`count` >= 1 samples of `split` from sample `start` >= 0 on. model: see Init.

    optional: of a classification alone; of other tasks there is no output, instead of numbers or an error.
    """

    split: Split
    start: int
    count: int
    model: dict[str, Any]
    optional: bool = False


def predict(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Input "weights"; output "predictions": {"probabilities": [count, classes], "targets": int64 [count]}; or, of a
    regression, {"values": [count, n], "targets": the same}. Metrics: none.

    Raises:
        PredictionsInvalid: a batch is not inputs with class numbers behind them and the outputs [B, classes], nor are
            there as many numbers behind them as in the outputs.
        CallUnknown: there are several inputs, and the task's loss does not call the model itself.
        WeightsMismatch: the weights are another model's. SamplesMissing: this machine has other data.
    """
    asked = msgspec.convert(params, Predict)
    model = context.model(asked.model)
    model.load(inputs["weights"])
    span = context.span(asked.split, asked.start, asked.count)
    samples = torch.arange(span.start, span.stop)
    try:
        return {"predictions": predictions_of(model, asked.split, samples, context, classes=asked.optional)}, {}
    except Exception:  # also of the model, which need not be one that can be called so
        if not asked.optional:
            raise
        return {}, {}


def predictions_of(
    model: FlatModel, split: Split, samples: Tensor, context: Context, *, classes: bool = False
) -> Tensors:
    """What the model predicts as it is, of these samples, as `predict` has it. classes: nothing else will do."""
    predicted, labels = [], []
    with context.judging():
        model.module.eval()
        for _, batch in context.batches(split, samples):
            targets = _targets(batch)
            if classes and targets.is_floating_point():
                raise PredictionsInvalid("the task is no classification")
            call = judged_call(context.task, model.module, batch)
            outputs = model.module(*call.args, **call.kwargs)
            if not isinstance(outputs, Tensor):
                raise PredictionsInvalid(f"the model's outputs are no tensor, but {type(outputs).__name__}")
            if targets.is_floating_point():
                outputs, targets = (numbers.reshape(len(targets), -1) for numbers in (outputs, targets))
            elif outputs.dim() != 2 or len(outputs) != len(targets):
                raise PredictionsInvalid("the model's outputs are not [batch, classes]")
            predicted.append((outputs if targets.is_floating_point() else outputs.softmax(dim=1)).cpu())
            labels.append(targets.cpu())
    what = "values" if labels[0].is_floating_point() else "probabilities"
    return {what: torch.cat(predicted), "targets": torch.cat(labels)}


def _targets(batch: Any) -> Tensor:
    """What the batch ends with, behind one or more inputs."""
    if isinstance(batch, tuple | list) and len(batch) >= 2:
        targets = batch[-1]
        if isinstance(targets, Tensor) and (
            (targets.is_floating_point() and targets.dim()) or (targets.dtype == torch.int64 and targets.dim() == 1)
        ):
            return targets
    raise PredictionsInvalid("the task's batches are no pairs of inputs and class numbers, or other numbers to predict")
