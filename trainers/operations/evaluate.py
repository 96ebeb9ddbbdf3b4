"""Evaluation of the task's metrics on part of a split."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from operator import call
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor, nn

from ripieno.trainers.errors import TrainersError
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.predict import compute_predictions
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.lightning import LightningTask
from ripieno.trainers.tasks.losses import BatchLoss, compute_loss
from ripieno.trainers.tasks.metric_accumulation import LOST, SAMPLES, WEIGHT, MetricState, has_summary
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_division import is_out_of_memory
from ripieno.trainers.training.divided_evaluation import BatchEvaluation
from ripieno.trainers.training.worker_context import Context

NEGATIVE_FLIPS = "negative_flips"


class EvaluateParams(msgspec.Struct, frozen=True):
    """Evaluate `count` samples of `split` from index `start`.

    Attributes:
        drawn: If set, indices refer to a seeded random subset of this size.
        before: The model arguments for the input "before".
    """

    split: Split
    start: int
    count: int
    model: dict[str, Any]
    drawn: int | None = None
    before: dict[str, Any] | None = None


def evaluate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Evaluate the input "weights". If the task has a summary, output "collected" for `summarize_split`.

    Metrics: the task's means; weight.<name> where the weight differs from the sample count; samples; the split's
    fingerprint; and the rate of `find_negative_flips` relative to the input "before", if given.

    Raises:
        WeightsMismatch, MetricsInvalid, SamplesMissing.
    """
    request = msgspec.convert(params, EvaluateParams)
    model = context.model(request.model)
    model.load(context.kept.find("weights", inputs["weights"]), is_watched=False)
    span = context.span(request.split, request.start, request.count)
    samples = (
        span if request.drawn is None else context.sample_subset(request.split, request.drawn)[span.start : span.stop]
    )
    collected = collect_metrics(model, request.split, samples, context)
    if request.before is not None:
        models = (request.before, inputs["before"]), (request.model, inputs["weights"])
        collected.count(NEGATIVE_FLIPS, find_negative_flips(*models, request.split, samples, context))
    return make_evaluation_result(collected, request, context)


def make_evaluation_result(collected: MetricState, request: EvaluateParams, context: Context) -> Outputs:
    """Build the operation's result from the accumulated metrics."""
    weights = {WEIGHT + name: weight for name, weight in collected.get_custom_weights().items()}
    weights |= {LOST: 1.0} if collected.lost else {}
    means_only = type(context.task).summary is LightningTask.summary and not collected.rows
    outputs = {"collected": collected.value()} if has_summary(context.task) and not means_only else {}
    return outputs, {
        **collected.means(),
        **weights,
        **context.fingerprint_split(request.split),
        SAMPLES: float(request.count),
    }


def validate_weights(
    model: FlatModel, weights: Tensors, samples: range, context: Context, metric: str | None
) -> dict[str, float]:
    """Evaluate the weights on validation samples, and return the metrics as validation_<name>.

    If `Task.summary` fails on a subset, for example because a class is missing, only the means are returned. For
    `metric`, see `MetricState.compute_metrics`.
    """
    model.load(weights, is_watched=False)
    return compute_validation_metrics(collect_metrics(model, Split.VALIDATION, samples, context), context, metric)


def compute_validation_metrics(collected: MetricState, context: Context, metric: str | None) -> dict[str, float]:
    """Return the result of `validate_weights` from accumulated metrics."""
    try:
        metrics = collected.compute_metrics(context.task, metric)
    except TrainersError:
        raise
    except Exception:
        if collected.samples == context.samples(Split.VALIDATION):
            raise
        metrics = collected.means()
    return {f"validation_{name}": value for name, value in metrics.items()}


class LoadedModel(Protocol):
    """A model with its weights loaded."""

    @property
    def module(self) -> nn.Module: ...


def collect_metrics(
    model: LoadedModel,
    split: Split,
    samples: range | Tensor,
    context: Context,
    collected: MetricState | None = None,
    within: Callable[[Callable[[], Any]], Any] = call,
) -> MetricState:
    """Accumulate `Task.metrics` over these samples in eval mode, stopping at a batch with non-finite outputs.

    Results are added to `collected`, if given. `within` wraps the call for each batch.

    Raises:
        MetricsInvalid: The task returned invalid metrics.
    Memory: One batch's forward pass, plus the per-sample rows that the task returns.
    """
    indices = torch.arange(samples.start, samples.stop, samples.step) if isinstance(samples, range) else samples
    if collected is not None:
        return _add_metrics(model, split, indices, context, collected, within)
    return context.division.repeat_evaluation(
        lambda: _add_metrics(model, split, indices, context, MetricState(), within)
    )


def _add_metrics(
    model: LoadedModel,
    split: Split,
    samples: Tensor,
    context: Context,
    collected: MetricState,
    within: Callable[[Callable[[], Any]], Any],
) -> MetricState:
    with context.evaluation_mode():
        try:
            for size, metrics in _prepare_evaluation(model, split, context, within).iter_metrics(samples):
                collected.add(metrics, size)
        except _OutputsLost:
            collected.lost = True
            return collected
    collected.require_summary(context.task)
    return collected


def compare_metrics(
    model: LoadedModel, split: Split, samples: Tensor, context: Context, within: Callable[[Callable[[], Any]], Any]
) -> None:
    """Decide whether the batches of `collect_metrics` may be divided, by these samples. Raises DivisionRefused."""
    with context.evaluation_mode(), suppress(_OutputsLost):
        _prepare_evaluation(model, split, context, within).compare(samples)


class _OutputsLost(TrainersError):
    """`Task.metrics` has failed on non-finite or huge outputs."""


def _prepare_evaluation(
    model: LoadedModel, split: Split, context: Context, within: Callable[[Callable[[], Any]], Any]
) -> BatchEvaluation:
    def compute(size: int, batch: Any) -> Any:
        try:
            return within(partial(context.task._bind_split(split).metrics, model.module, batch))
        except Exception as error:
            if is_out_of_memory(error) or not _is_numeric_failure(
                error, partial(within, partial(compute_loss, context.task, model.module, batch))
            ):
                raise
            raise _OutputsLost from error

    model.module.eval()
    return BatchEvaluation(context, model.module, split, "metrics", compute, may_cut=within is call)


def _is_numeric_failure(error: Exception, loss: Callable[[], BatchLoss]) -> bool:
    """Return whether an error was caused by non-finite or huge outputs, as in scikit-learn or `math.exp`."""
    if isinstance(error, OverflowError):
        return True
    with suppress(Exception):
        return not bool(loss().mean.isfinite())
    return False


def find_negative_flips(
    before: tuple[Mapping[str, Any], Tensors],
    after: tuple[Mapping[str, Any], Tensors],
    split: Split,
    samples: Tensor | range,
    context: Context,
) -> Tensor:
    """Return a boolean mask of the negative flips. `before` and `after` are (model arguments, weights).

    Raises:
        PredictionsInvalid: The task is not a classification.
    Cost: One forward pass of each model.
    Source: Yan et al. 2021, arXiv:2011.09161.
    """
    right = []
    for arguments, weights in (before, after):
        model = context.model(arguments)
        model.load(weights)
        predictions = compute_predictions(model, split, torch.as_tensor(samples), context, classes=True)
        right.append(predictions["probabilities"].argmax(dim=1) == predictions["targets"])
    return right[0] & ~right[1]


class SummarizeParams(msgspec.Struct, frozen=True):
    """The number of parts, and whether they cover the whole split. If not, errors of `Task.summary` are ignored."""

    parts: int
    whole: bool = True


def summarize_split(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Merge the inputs "collected.<n>" from `evaluate`, in sample order. The metrics are the means and the summary.

    Raises:
        MetricsInvalid, and the errors of `Task.summary`.
    Memory: The per-sample rows of the whole split.
    """
    request = msgspec.convert(params, SummarizeParams)
    collected = MetricState.from_parts([inputs[f"collected.{number}"] for number in range(request.parts)])
    with context.randomness():
        try:
            return {}, collected.compute_metrics(context.task)
        except Exception:
            if request.whole:
                raise
            return {}, collected.means()
