"""Evaluation that gives the metrics and predictions of `evaluation_batch_size`, also if such a batch does not fit."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from math import fsum, nan
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ripieno._shared.pass_sizes import EVALUATION
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_loss
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tasks.metrics import Each, Weighted
from ripieno.trainers.training.division_comparison import LOSS, Means
from ripieno.trainers.training.mean_denominators import MeanId, watch_denominators
from ripieno.trainers.training.pass_weighting import EACH, TOTAL, DividedWork, PassWeights
from ripieno.trainers.training.worker_context import Context

FIX = "Set evaluation_batch_size: {size} to evaluate on such batches, or give the worker more memory"


class BatchEvaluation:
    """A task's method on a split's batches. Use it within `Context.evaluation_mode`.

    Args:
        compute: Calls the method on a batch of the given size, and returns what `Task.metrics` may return.
    """

    def __init__(
        self, context: Context, module: nn.Module, split: Split, method: str, compute: Callable[[int, Any], Any]
    ) -> None:
        self._context, self._module, self._split = context, module, split
        self._method, self._compute = method, compute

    def compare(self, indices: Tensor) -> Mapping[str, Sequence[MeanId]]:
        """Return `DividedWork.choose_weights`, if these samples' batches are divided. Raises DivisionRefused."""
        division, size = self._context.division, self._context.evaluation_batch
        if not division.is_compared(EVALUATION) or division.get_evaluation_size(size) >= min(len(indices), size):
            return {}
        division.plan_evaluation(len(indices), size)
        return self._describe_work().choose_weights(indices)

    def iter_metrics(self, indices: Tensor) -> Iterator[tuple[int, Any]]:
        """Yield each pass's size and metrics. They accumulate as those of whole batches do."""
        context = self._context
        if not (chosen := self.compare(indices)):
            yield from (
                (size, self._cached_compute(size, batch)) for size, batch in context.batches(self._split, indices)
            )
            return
        batches = context.batches(self._split, indices)
        for whole in indices.split(context.evaluation_batch):
            passes = [self._run_pass(*next(batches)) for _ in range(context.count_evaluation_passes(len(whole)))]
            for name, means in chosen.items():
                _share_mean(name, passes, PassWeights(self._describe_work(), name, means))
            yield from ((size, metrics) for size, metrics, _ in passes)

    @cached_property
    def _cached_compute(self) -> Callable[[int, Any], Any]:
        """`compute` without the frozen blocks, if their output can be reused."""
        context = self._context
        split, _ = context.locate(self._split, torch.arange(0))
        return context.frozen_cache.wrap_evaluation(context, self._module, split, self._method, self._compute)

    def _run_pass(self, size: int, batch: Any) -> tuple[int, dict[str, Any], Mapping[MeanId, Any]]:
        with watch_denominators() as watch:
            metrics = self._compute(size, batch)
        return size, {str(name): metric for name, metric in metrics.items()}, watch.list_denominators()

    def _describe_work(self) -> DividedWork:
        task = self._context.task
        has_own_metrics = not type(task).metrics.__module__.startswith("ripieno.")
        is_builtin = self._method == "predict" or not (task._has_custom_loss or has_own_metrics)

        def compute(indices: Tensor, batch: Any) -> Means:
            return _reduce_to_means(self._compute(len(indices), batch), len(indices))

        name = f"{type(task).__name__}.{self._method}()"
        return DividedWork(self._context, self._module, self._split, EVALUATION, name, compute, FIX, is_builtin)


def _share_mean(
    name: str, passes: Sequence[tuple[int, dict[str, Any], Mapping[MeanId, Any]]], weights: PassWeights
) -> None:
    """Replace a mean in each pass of a batch by the whole batch's."""
    terms = []
    for size, metrics, denominators in passes:
        if (metric := metrics.get(name)) is not None:
            mean, declared = map(float, metric if isinstance(metric, Weighted) else (metric, size))
            terms.append((metrics, mean, declared, weights.weigh(denominators, mean, declared)))
    total = fsum(weight for *_, weight in terms)
    for metrics, _, declared, _ in terms if total else ():
        metrics[name] = Weighted(sum(mean * weight for _, mean, _, weight in terms if weight) / total, declared)


def _reduce_to_means(metrics: Any, samples: int) -> Means:
    """Return a batch's means, and for each `Total` and `Each` a mean that changes with any of its elements."""
    state = MetricState()
    state.add(metrics, samples)
    sums = {name: (state.sums[name], weight) for name, weight in state.weights.items()}
    sums |= {TOTAL + name: (_project(total.reshape(1, -1)), samples) for name, total in state.totals.items()}
    sums |= {EACH + name: (_project(rows.double().abs()), len(rows)) for name, (rows,) in state.rows.items()}
    return {name: (total / weight, weight) for name, (total, weight) in sums.items() if weight}


def _project(rows: Tensor) -> float:
    columns = rows.double().sum(0).flatten()
    return float(columns @ (2 + torch.arange(len(columns), dtype=torch.float64).cos()))


def compute_mean_loss(context: Context, module: nn.Module, split: Split, indices: Tensor) -> float:
    """Return the weighted mean of the batches' losses, or NaN if all weights are 0. Call it in evaluation mode."""

    def compute(size: int, batch: Any) -> dict[str, Weighted]:
        loss, weight = compute_loss(context.task, module, batch, size)
        return {LOSS: Weighted(loss.item(), weight)}

    total = weight_sum = 0.0
    for _, metrics in BatchEvaluation(context, module, split, LOSS, compute).iter_metrics(indices):
        loss, weight = metrics[LOSS]
        total, weight_sum = total + loss * weight, weight_sum + weight
    return total / weight_sum if weight_sum else nan


def require_independent_predictions(
    context: Context, module: nn.Module, split: Split, indices: Tensor, predict: Callable[[Any], Any]
) -> None:
    """Raise DivisionRefused if these samples' batches are divided, and that changes a prediction's first number.

    Args:
        predict: Returns a batch's outputs, or its columns by name. Classes and text are not compared, since rounding
            and sampling change them.
    """

    def compute(size: int, batch: Any) -> dict[str, Each]:
        predicted, found = predict(batch), {}
        for name, column in predicted.items() if isinstance(predicted, Mapping) else [("outputs", predicted)]:
            values = column.values if isinstance(column, Each) else column
            with suppress(TypeError):  # an array of text
                values = torch.tensor(values) if isinstance(values, np.ndarray) else values
            if isinstance(values, Tensor) and values.is_floating_point() and values.dim() in (1, 2) and values.numel():
                found[name] = Each(values.reshape(len(values), -1)[:, 0])
        return found

    BatchEvaluation(context, module, split, "predict", compute).compare(indices)
