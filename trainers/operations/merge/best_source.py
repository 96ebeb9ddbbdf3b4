"""The best source as a merge's candidate, with a cross-validated score for choosing it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf, isfinite, nan
from typing import Any, Literal

import msgspec

from ripieno.trainers.merging.ensembles.predictions import FOLDS
from ripieno.trainers.operations.evaluate import collect_metrics, compute_validation_metrics
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


class BestSourceParams(msgspec.Struct, frozen=True):
    """Parameters of the "best_source" operation.

    Attributes:
        members: Each source's `Task.model` arguments.
        best: Index of the source with the best `metric` on the whole validation split.
    """

    members: list[dict[str, Any]]
    best: int
    metric: str
    mode: Literal["min", "max"]


def take_best_source(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output the best of the inputs "source.<n>" as "weights".

    The best of several scores is optimistic, like the score of weights fitted to the same samples.

    Metrics:
        cross_fitted.<name>: The task's metrics, with each fold evaluated by the best source of the other folds.
    Cost: One evaluation of each source on the validation split.
    """
    request = msgspec.convert(params, BestSourceParams)
    outputs = {"weights": {name: tensor.clone() for name, tensor in inputs[f"source.{request.best}"].items()}}
    folds = min(FOLDS, context.samples(Split.VALIDATION))
    if folds < 2:
        return outputs, {}
    by_source = [
        _evaluate_folds(inputs[f"source.{number}"], arguments, folds, context)
        for number, arguments in enumerate(request.members)
    ]
    held_out = []
    for fold in range(folds):
        scores = [_score([*parts[:fold], *parts[fold + 1 :]], request, context) for parts in by_source]
        held_out.append(by_source[scores.index(max(scores))][fold])
    metrics = MetricState.from_parts(held_out).compute_metrics(context.task)
    return outputs, {f"cross_fitted.{name}": value for name, value in metrics.items()}


def _evaluate_folds(weights: Tensors, arguments: Mapping[str, Any], folds: int, context: Context) -> list[Tensors]:
    """Return a model's serialized `MetricState` on each fold. The folds are those of an ensemble."""
    model = context.model(arguments)
    model.load(weights)
    samples = context.samples(Split.VALIDATION)
    return [
        collect_metrics(model, Split.VALIDATION, range(fold, samples, folds), context).value() for fold in range(folds)
    ]


def _score(parts: Sequence[Tensors], request: BestSourceParams, context: Context) -> float:
    """Return the score of some folds together. Higher is better."""
    metrics = compute_validation_metrics(MetricState.from_parts(parts), context, request.metric)
    return score_metrics(metrics, request.metric, request.mode)


def score_metrics(metrics: Mapping[str, float], metric: str, mode: Literal["min", "max"]) -> float:
    """Return the score of `validation_<metric>`. Higher is better, and a missing or non-finite value is lowest."""
    value = metrics.get(f"validation_{metric}", nan)
    if not isfinite(value):
        return -inf
    return value if mode == "max" else -value
