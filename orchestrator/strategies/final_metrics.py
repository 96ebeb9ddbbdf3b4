"""Evaluation of a run's final model on the whole validation and test splits."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from ripieno.orchestrator.core.records import Ref, Row, WorkResult
from ripieno.orchestrator.strategies.evaluation import Evaluation
from ripieno.orchestrator.strategies.work_request import WorkRequest

EVALUATED_SPLITS = ("validation", "test")
"""The splits that final metrics are computed on."""


class FinalEvaluation(Struct, rename={"unlogged": "untold"}):
    """The evaluation of `weights` on the splits that still lack metrics, using any free worker.

    Attributes:
        step: Step of the metrics row.
        metrics: Whole-split means known so far, named `<split>_<name>`.
        unlogged: Metrics that still have to be logged as the latest values of their names.

    Invariant: once its row is logged, the run's latest metrics are those of these weights.
    """

    weights: Ref
    step: int
    evaluations: list[Evaluation] = []
    metrics: dict[str, float] = {}
    unlogged: dict[str, float] = {}

    @classmethod
    def start(
        cls,
        weights: Ref,
        samples: Mapping[str, int],
        step: int,
        *,
        logged: Mapping[str, float] | None = None,
        older: Mapping[str, float] | None = None,
        running: Evaluation | None = None,
    ) -> FinalEvaluation:
        """Start the final evaluation.

        Args:
            samples: Number of samples by split.
            logged: Known whole-split metrics of these weights that are the latest logged.
            older: Known whole-split metrics of these weights that were logged before those of other weights.
            running: A running evaluation, which is continued if it is of these weights.
        """
        metrics = cls(weights, step, metrics={**(older or {}), **(logged or {})}, unlogged=dict(older or {}))
        for split in EVALUATED_SPLITS:
            if samples[split] and not any(name.startswith(f"{split}_") for name in metrics.metrics):
                if running is None or (running.split, running.weights) != (split, weights):
                    running = Evaluation(split, step, weights, samples[split])
                running.all_at_once = True
                metrics.evaluations.append(running)
        return metrics

    @property
    def done(self) -> bool:
        return all(evaluation.complete for evaluation in self.evaluations)

    def take_requests(self) -> Sequence[WorkRequest]:
        """Return the work to request now."""
        return [request for evaluation in self.evaluations for request in evaluation.take_requests()]

    def refs(self) -> Iterable[Ref]:
        """Return the references that may still be used."""
        return (self.weights, *(ref for evaluation in self.evaluations for ref in evaluation.refs()))

    def record_result(self, completed: WorkResult) -> Sequence[Row]:
        """Record a result, ignoring those of abandoned evaluations. Raise RunFailed if a part failed too often."""
        rows = [row for evaluation in self.evaluations for row in evaluation.record_result(completed)]
        for row in rows:
            self.metrics.update(row.metrics)
            self.unlogged.update(row.metrics)
        return self.rows() if rows else ()

    def rows(self) -> Sequence[Row]:
        """Return the metrics row if the evaluation is done, which it may be from the start."""
        return [Row(self.step, dict(self.unlogged))] if self.done and self.unlogged else ()
