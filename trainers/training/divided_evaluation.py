"""Evaluation that gives the metrics and predictions of `evaluation_batch_size`, also if its batches are divided."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from math import fsum, nan
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn

from ripieno._shared.pass_sizes import EVALUATION
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_loss
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tasks.metrics import Each, Weighted
from ripieno.trainers.training.cut_evaluation import NUMBERS, CutEvaluation, restore_order
from ripieno.trainers.training.dataset_costs import is_machine_fault
from ripieno.trainers.training.division_comparison import LOSS, Means
from ripieno.trainers.training.mean_denominators import MeanId, watch_denominators
from ripieno.trainers.training.pass_weighting import EACH, TOTAL, DividedWork, PassWeights
from ripieno.trainers.training.worker_context import Context

FIX = "Set evaluation_batch_size: {size} to evaluate on such batches, or give the worker more memory"


class BatchEvaluation:
    """A task's method on a split's batches. Use it within `Context.evaluation_mode`.

    Args:
        compute: Calls the method on a batch of the given size, and returns what `Task.metrics` may return.
        may_cut: Group the samples by length where that is faster and exact.
    """

    def __init__(
        self,
        context: Context,
        module: nn.Module,
        split: Split,
        method: str,
        compute: Callable[[int, Any], Any],
        *,
        may_cut: bool = True,
    ) -> None:
        self._context, self._module, self._split = context, module, split
        self._method, self._compute, self._may_cut = method, compute, may_cut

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
            yield from self._iter_cut(indices)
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

    def _iter_cut(self, indices: Tensor) -> Iterator[tuple[int, Any]]:
        context, cutter = self._context, None
        split, indices = context.locate(self._split, indices)
        context.division.plan_evaluation(len(indices), context.evaluation_batch)
        if evaluation := self._may_cut and len(indices) > 1 and CutEvaluation.open(context, self._module, split):
            is_known = self._method == LOSS or self._is_builtin
            cutter = evaluation.choose_for_means(indices, None if is_known else self._compute_means)

        def run_plainly(samples: Tensor) -> Iterator[tuple[int, Any]]:
            batches = context.load_passes(split, context.split_evaluation(samples))
            return ((size, self._cached_compute(size, batch)) for size, batch in batches)

        if not (evaluation and cutter):
            yield from run_plainly(indices)
            return
        for window in evaluation.split_windows(indices):
            yield from evaluation.run_metrics(cutter, window, self._cached_compute) or run_plainly(window)

    def _compute_means(self, size: int, batch: Any) -> Means:
        return _reduce_to_means(self._compute(size, batch), size)

    @property
    def _is_builtin(self) -> bool:
        task = self._context.task
        has_own_metrics = not type(task).metrics.__module__.startswith("ripieno.")
        return self._method == "predict" or not (task._has_custom_loss or has_own_metrics)

    def _run_pass(self, size: int, batch: Any) -> tuple[int, dict[str, Any], Mapping[MeanId, Any]]:
        with watch_denominators() as watch:
            metrics = self._compute(size, batch)
        return size, {str(name): metric for name, metric in metrics.items()}, watch.list_denominators()

    def _describe_work(self) -> DividedWork:
        def compute(indices: Tensor, batch: Any) -> Means:
            return self._compute_means(len(indices), batch)

        name = f"{type(self._context.task).__name__}.{self._method}()"
        return DividedWork(self._context, self._module, self._split, EVALUATION, name, compute, FIX, self._is_builtin)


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


def collect_predictions[T](
    context: Context,
    module: nn.Module,
    split: Split,
    indices: Tensor,
    predict: Callable[[Any], Any],
    name: str,
    *,
    collect: Callable[[Iterator[tuple[int, Any]], Tensor | None], T],
) -> T:
    """Return the result of `collect` for passes over these samples. If passes by length fail, it gets the plain ones.

    Args:
        predict: Returns a batch's outputs, or its columns by name.
        name: Identifies `predict` among the callers.
        collect: Gets (size, batch) for each pass, and the position of each sample among their rows, or None.
    Raises:
        DivisionRefused: The batches do not fit, and dividing them changes the predictions.
    """
    _require_independent_predictions(context, module, split, indices, predict)
    split, indices = context.locate(split, indices)
    context.division.plan_evaluation(len(indices), context.evaluation_batch)
    evaluation = CutEvaluation.open(context, module, split) if len(indices) > 1 else None

    def compute(size: int, batch: Any) -> Means:
        return _summarize(predict(batch), size)

    if evaluation and (cutter := evaluation.choose_for_predictions(indices, compute, name)):
        parts = [part for window in evaluation.split_windows(indices) for part in evaluation.cut(cutter, window)]
        try:
            return collect(evaluation.load(parts), restore_order(indices, parts))
        except Exception as error:
            if is_machine_fault(error):
                raise
    return collect(context.load_passes(split, context.split_evaluation(indices)), None)


def _summarize(predicted: Any, size: int) -> Means:
    """Return for each column two means over its rows: one changes with its floats, and one with all else."""
    means: dict[str, tuple[float, float]] = {}
    for name, column in predicted.items() if isinstance(predicted, Mapping) else [("outputs", predicted)]:
        numbers = forms = 0.0
        for cell in column.values if isinstance(column, Each) else column:
            floats = [torch.zeros(0, dtype=torch.float64)]
            forms += crc32(repr(_extract_floats(cell, floats)).encode())
            numbers += _project(torch.cat(floats).nan_to_num(0, 0, 0).abs()[None])
        means |= {f"{NUMBERS}{name}": (numbers / size, size), f"form {name}": (forms / size, size)}
    return means


def _extract_floats(cell: Any, floats: list[Tensor]) -> Any:
    """Return a cell with shapes in place of its floats, and append those to `floats`."""
    if isinstance(cell, Mapping):
        return {key: _extract_floats(item, floats) for key, item in cell.items()}
    if isinstance(cell, list | tuple):
        return [_extract_floats(item, floats) for item in cell]
    if isinstance(cell, float) or (isinstance(cell, np.ndarray | np.generic) and cell.dtype.kind == "f"):
        cell = torch.tensor(cell, dtype=torch.float64)
    if isinstance(cell, Tensor) and cell.is_floating_point():
        floats.append(cell.detach().cpu().double().flatten())
        return cell.shape
    return cell.tolist() if isinstance(cell, Tensor | np.ndarray) else cell


def _require_independent_predictions(
    context: Context, module: nn.Module, split: Split, indices: Tensor, predict: Callable[[Any], Any]
) -> None:
    """Raise DivisionRefused if these samples' batches are divided, and that changes a prediction's first number.

    Classes and text are not compared, since rounding and sampling change them.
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
