"""The metrics of a whole split, merged from its evaluated parts."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ripieno.trainers.operations.operation_type import Json, Outputs
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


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
