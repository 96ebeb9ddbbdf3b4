"""The costs of architectures, by which AutoHAS finds those near a limit."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch import nn

from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.flops_and_latency import measure_costs
from ripieno.trainers.training.worker_context import Context


class ArchitectureCostsParams(msgspec.Struct, frozen=True):
    """The `Task.model` arguments of each architecture, and the names of the costs; see `measure_costs`.

    Attributes:
        largest: The arguments of the architecture that the shared weights start from.
        started: A checkpoint replaces that architecture's weights.
    """

    models: list[dict[str, Any]]
    costs: tuple[str, ...]
    largest: dict[str, Any] | None = None
    started: bool = False


def measure_architectures(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Measure each architecture. There are no inputs or outputs.

    Metrics: <number of the architecture>.<cost>. If the shared weights are pretrained, <number>.whole is 1 for an
    architecture that needs no part of a tensor, as when it only drops layers, and 0 for any other.

    Cost: Builds each model, and runs it on one sample. Builds the largest one twice.
    """
    request, metrics = msgspec.convert(params, ArchitectureCostsParams), dict[str, float]()
    shapes = _find_pretrained_shapes(request, context)
    for number, arguments in enumerate(request.models):
        module = _build(arguments, context).to(context.device)
        if shapes:
            is_whole = all(shapes.get(name, p.shape) == p.shape for name, p in module.named_parameters())
            metrics[f"{number}.whole"] = float(is_whole)
        metrics |= {f"{number}.{name}": cost for name, cost in measure_costs(request.costs, module, context).items()}
    return {}, metrics


def _find_pretrained_shapes(request: ArchitectureCostsParams, context: Context) -> dict[str, torch.Size]:
    """Return the largest architecture's shapes if it is pretrained: most of its weights do not depend on the seed."""
    if request.largest is None:
        return {}
    first, second = (dict(_build(request.largest, context.for_work(seed)).named_parameters()) for seed in (0, 1))
    trained = {name: p for name, p in first.items() if p.requires_grad and p.dim() > 1}
    fixed = sum(p.numel() for name, p in trained.items() if torch.equal(p, second[name]))
    is_pretrained = request.started or 2 * fixed > sum(p.numel() for p in trained.values())
    return {name: p.shape for name, p in first.items()} if is_pretrained else {}


def _build(arguments: Mapping[str, Any], context: Context) -> nn.Module:
    with context.randomness():
        return build_model(context.task, arguments)
