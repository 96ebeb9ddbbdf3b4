"""The costs of untrained architectures, by which AutoHAS finds those near a limit."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.flops_and_latency import measure_costs
from ripieno.trainers.training.worker_context import Context


class ArchitectureCostsParams(msgspec.Struct, frozen=True):
    """The `Task.model` arguments of each architecture, and the names of the costs; see `measure_costs`."""

    models: list[dict[str, Any]]
    costs: tuple[str, ...]


def measure_architectures(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Measure each architecture. There are no inputs or outputs.

    Metrics: <number of the architecture>.<cost>.

    Cost: Builds each model, and runs it on one sample.
    """
    request, metrics = msgspec.convert(params, ArchitectureCostsParams), dict[str, float]()
    for number, arguments in enumerate(request.models):
        with context.randomness():
            module = build_model(context.task, arguments).to(context.device)
        metrics |= {f"{number}.{name}": cost for name, cost in measure_costs(request.costs, module, context).items()}
    return {}, metrics
