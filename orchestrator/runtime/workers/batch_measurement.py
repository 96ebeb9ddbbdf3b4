"""The size and loading time of a gradient's batch. Only real workers add them, so that virtual runs stay repeatable."""

from __future__ import annotations

from collections.abc import Mapping

from ripieno.orchestrator.engine.core.messages import COST, LOADING, Json
from ripieno.orchestrator.runtime.workers.work_item_execution import RunOperation
from ripieno.trainers import Context, Tensors
from ripieno.trainers.operations.operation_interface import Outputs

MEASURED_KINDS = ("gradient", "local_steps")


class BatchMeter:
    """Measures the batches that a context loads from now on."""

    def __init__(self, context: Context) -> None:
        self._loaded = context.loaded
        self._seconds = context.loaded.seconds
        self._elements = context.loaded.elements

    def add_to(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Return the metrics with `LOADING` and, if the batches had tensors, `COST`."""
        elements = self._loaded.elements - self._elements
        cost = {COST: float(elements)} if elements else {}
        return {**metrics, **cost, LOADING: self._loaded.seconds - self._seconds}


def measure_batches(run: RunOperation) -> RunOperation:
    """Wrap `run` so that it measures the batches of gradients and local steps."""

    def run_measured(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        meter = BatchMeter(context)
        outputs, metrics = run(kind, inputs, params, context)
        return outputs, meter.add_to(metrics) if kind in MEASURED_KINDS else metrics

    return run_measured
