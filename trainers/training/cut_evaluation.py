"""Evaluation and prediction in passes by length, wherever that is faster and gives the plain batches' results."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from inspect import ismethod
from math import ceil, fsum
from typing import Any

import torch
from torch import Tensor, nn

from ripieno._shared.pass_sizes import EVALUATION
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import MetricState, has_summary
from ripieno.trainers.tasks.metrics import Each, Total, Weighted
from ripieno.trainers.training.batch_cutting import BatchCutter
from ripieno.trainers.training.batch_inspection import find_batch_dependence, list_shapes
from ripieno.trainers.training.cutting_probe import Compute, Obstacle, choose_extremes, choose_triples, compare_cuts
from ripieno.trainers.training.dataset_costs import SampleCosts, is_machine_fault
from ripieno.trainers.training.linear_means import WeightCheck, WeightsDiffer, trace_means
from ripieno.trainers.training.pass_weighting import EACH, TOTAL
from ripieno.trainers.training.rebatch_choice import (
    UNCLEAR,
    choose_by_loss,
    fit_cutter,
    remember_choice,
    sample_passes,
    try_choice,
)
from ripieno.trainers.training.worker_context import Context

WINDOW = 250  # the fewest consecutive samples that are grouped together
COMPARED_BATCHES = 4
COMPARED_ROWS = 6
MAX_REBUILT_ELEMENTS = 200_000_000  # a larger model's first weights would take too much of the host's memory
MIN_PADDING = 120
"""The padding, in samples of mean length, that repays a comparison which holds for one evaluation only."""

NUMBERS = "numbers "
"""The prefix of a compared column of predictions that changes with every change of the model's outputs."""


@dataclass(frozen=True, slots=True)
class CutEvaluation:
    """A loaded model's passes over a split of `Task.data`. Use it within `Context.evaluation_mode`."""

    context: Context
    module: nn.Module
    split: Split
    costs: SampleCosts

    @classmethod
    def open(cls, context: Context, module: nn.Module, split: Split) -> CutEvaluation | None:
        """Return None if these passes are never cut."""
        compute = context.task._compute
        if context.ranks or compute.shards_weights or (compute.compile and not compute.compile.dynamic):
            return None  # ranks need equally many passes, and each new shape may be compiled
        if has_summary(context.task) and ismethod(context.task.summary):
            return None  # it may read a meter in `self`, which would also count the compared samples
        if (costs := context.open_costs(split)) is None or module.training or find_batch_dependence(module):
            return None
        return cls(context, module, split, costs)

    @property
    def _rows(self) -> int:
        return self.context.division.get_evaluation_size(self.context.evaluation_batch)

    @property
    def _is_required(self) -> bool:
        return bool((options := self.context.task._compute.rebatch) and options.required_by)

    def split_windows(self, indices: Tensor) -> Sequence[Tensor]:
        """Split samples into groups of whole plain batches."""
        size = self.context.evaluation_batch if self.context.division.is_compared(EVALUATION) else self._rows
        return list(indices.split(size * ceil(WINDOW / size)))

    def cut(self, cutter: BatchCutter, window: Tensor) -> list[Tensor]:
        """Return the samples of a window's passes."""
        return cutter.cut([self.context.split_evaluation(window)])[0]

    def _repays_comparison(self, indices: Tensor) -> bool:
        lengths = [self.costs[part] for part in self.context.split_evaluation(indices[: 4 * WINDOW])]
        padding = fsum(float(part.max() * len(part) - part.sum()) for part in lengths)
        return self._is_required or padding > MIN_PADDING * float(torch.cat(lengths).mean())

    def _choose_by_loss(self, indices: Tensor) -> BatchCutter | str:
        """Decide once for the cached model, unless a hook may change it. Compare any other as it is now."""
        context, costs, rows, is_required = self.context, self.costs, self._rows, self._is_required
        resident = None if context.task._defines_hook("after_step") else context.find_resident(self.module)
        resident = resident if resident and resident[1].layout.size <= MAX_REBUILT_ELEMENTS else None

        def choose(context: Context) -> BatchCutter:
            model = resident[1] if resident else None
            return choose_by_loss(context, self.module, self.split, costs, rows, model, is_required=is_required)

        if resident is None:
            return try_choice(context, choose) if self._repays_comparison(indices) else ""
        return remember_choice(context, (resident[0], costs, rows), partial(try_choice, context, choose))

    def choose_for_means(self, indices: Tensor, compute: Compute | None) -> BatchCutter | None:
        """Return the cutter for the loss and the built-in metrics, or also for the user's own `compute`.

        The latter is compared at the present weights: a new model's precision, for example, can look like a mean.
        """
        if isinstance(cutter := self._choose_by_loss(indices), str):
            return None
        if compute is None:
            return cutter
        if not (
            self._repays_comparison(indices) and cutter.count_saved(self.context.split_evaluation(indices[:WINDOW]))
        ):
            return None
        chosen = try_choice(self.context, partial(self._compare_metrics, cutter, indices[:WINDOW], compute))
        return None if isinstance(chosen, str) else chosen

    def _compare_metrics(self, cutter: BatchCutter, indices: Tensor, compute: Compute, context: Context) -> BatchCutter:
        count = COMPARED_BATCHES * min(COMPARED_ROWS, self._rows)
        shorter = indices[self.costs[indices].argsort(stable=True)[: max(count, len(indices) // 2)]]
        samples = shorter[:: max(1, len(shorter) // count)][:count].flip(0)
        batches = [batch for first in range(COMPARED_BATCHES) if len(batch := samples[first::COMPARED_BATCHES]) > 1]
        compared = compare_cuts(context, self.module, self.split, compute, batches, finds_means=True)
        for name, own in compared.items():
            if not (name.startswith((TOTAL, EACH)) or any(outcomes.is_conclusive for outcomes in own)):
                raise Obstacle(UNCLEAR)
        if not compared:
            raise Obstacle(UNCLEAR)
        return replace(cutter, is_traced=True)

    def load(self, parts: Sequence[Tensor]) -> Iterator[tuple[int, Any]]:
        """Yield (size, batch) for these passes. Raises WeightsDiffer if the collation drops or repeats a sample."""
        for size, batch in self.context.load_passes(self.split, parts):
            if not any(shape and shape[0] == size for shape in list_shapes(batch)):
                raise WeightsDiffer
            yield size, batch

    def run_metrics(
        self, cutter: BatchCutter, window: Tensor, compute: Callable[[int, Any], Any]
    ) -> list[tuple[int, Any]] | None:
        """Return sizes and metrics that accumulate as the window's plain batches do, or None if those must run.

        That covers whatever the compared samples have not shown, such as a metric that fails without some class.
        """
        parts = self.cut(cutter, window)
        checks: dict[str, WeightCheck] = {}
        state, passes = MetricState(), list[tuple[int, Any]]()
        try:
            for size, batch in self.load(parts):
                run = partial(compute, size, batch)
                metrics = _run_checked(run, size, checks, is_first=not passes) if cutter.is_traced else run()
                state.add(metrics, size)
                passes.append((size, {name: one for name, one in metrics.items() if not isinstance(one, Each)}))
            if any(list(map(len, own)) != list(map(len, parts)) for own in state.rows.values()):
                return None  # such rows cannot be put back in order
            order = restore_order(window, parts)
            ordered = {name: Each(torch.cat(own)[order]) for name, own in state.rows.items()}
        except Exception as error:
            if isinstance(error, ModelUnsupported) or is_machine_fault(error):  # a failed audit must end the run
                raise
            return None
        return [*passes, (0, ordered)] if ordered else passes

    def choose_for_predictions(self, indices: Tensor, compute: Compute, name: str) -> BatchCutter | None:
        """Return the cutter for the predictions' columns in `compute`. A run that only predicts decides once."""

        def choose(context: Context) -> BatchCutter:
            module, split, passes = self.module, self.split, sample_passes(context, self.split, self._rows)
            cutter = fit_cutter(context, module, split, self.costs, passes, compute, is_required=self._is_required)
            batches = [*choose_triples(cutter, passes, are_short=True), choose_extremes(cutter, passes)]
            compared = compare_cuts(context, module, split, compute, batches)
            numbers = (outcomes for name, own in compared.items() if name.startswith(NUMBERS) for outcomes in own)
            if not any(outcomes.is_conclusive for outcomes in numbers):  # a few classes would hide unmasked padding
                choose_by_loss(context, module, split, self.costs, self._rows, None, is_required=self._is_required)
            return cutter

        context = self.context
        resident = context.find_resident(self.module) if context.task._compute.predicts else None
        if self._rows < 3 or not self._repays_comparison(indices):
            return None
        run = partial(try_choice, context, choose)
        chosen = remember_choice(context, (name, resident[0], self.costs, self._rows), run) if resident else run()
        return None if isinstance(chosen, str) else chosen


def _run_checked(compute: Callable[[], Any], size: int, checks: dict[str, WeightCheck], *, is_first: bool) -> Any:
    """Return a pass's metrics. The first pass fills `checks`. Raises WeightsDiffer."""
    with trace_means() as trace:
        metrics = compute()
    means = {name: one for name, one in metrics.items() if not isinstance(one, Total | Each | None)}
    if is_first:
        checks |= {name: WeightCheck() for name in means}
    if means.keys() != checks.keys():
        raise WeightsDiffer
    for name, metric in means.items():
        mean, weight = map(float, metric if isinstance(metric, Weighted) else (metric, size))
        checks[name].require_proportion(trace, mean, weight)
    return metrics


def restore_order(indices: Tensor, parts: Sequence[Tensor]) -> Tensor:
    """Return the position of each of these samples in the concatenation of their passes."""
    return torch.cat(list(parts)).argsort(stable=True)[indices.argsort(stable=True).argsort()]
