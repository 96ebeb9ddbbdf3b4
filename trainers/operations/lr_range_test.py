"""The learning rate range test: raise the learning rate until training diverges."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch import Tensor, nn

from ripieno.trainers.hooks.step_hooks import LoopHooks
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.batch_gradient import is_scale_final
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.optimizing.optimizer_construction import set_options
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.backward import BackwardOptions, accumulate_gradient, iter_loss_scales
from ripieno.trainers.training.lr_range_test_curve import RangeCurve
from ripieno.trainers.training.worker_context import Context


class RangeTestParams(BackwardOptions, frozen=True, kw_only=True):
    """`steps` >= 2 steps at learning rates that grow geometrically from `low` to `high`."""

    steps: int
    low: float
    high: float
    optimizer: dict[str, Any]
    model: dict[str, Any]


def run_range_test(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Run the test from the input "weights". There are no outputs.

    Metrics: knee (the learning rate with the lowest smoothed loss) and steps.

    Raises:
        Interrupted, WeightsMismatch, OptimizerInvalid.
    Cost: Up to `steps` batches, plus one for each float16 overflow.
    Source: Smith 2018, "A disciplined approach …: part 1", arXiv:1803.09820; the knee rule of Xu, Neglia, Sebastianelli
        2020, arXiv:2004.14696.
    """
    request = msgspec.convert(params, RangeTestParams)
    model = context.model(request.model)
    model.load(inputs["weights"])
    parameters = list(model.trained.values())
    live = model.optimizer(request.optimizer)
    hooks = LoopHooks(model, context, {}, local=True)
    order, curve, number = context.order(0), RangeCurve(), 0
    with context.randomness():
        for number in range(request.steps):
            lr = request.low * (request.high / request.low) ** (number / (request.steps - 1))
            positions = torch.arange(number * request.batch_size, (number + 1) * request.batch_size) % len(order)
            loss = _run_scaled_backward(model, parameters, order[positions], request, context)
            if not curve.add(lr, loss):
                break
            request.prepare_step(parameters)
            set_options(live, {"lr": lr})
            hooks.step(live, (number + 1) / request.steps)
    live.zero_grad()
    return {}, {"knee": curve.knee if curve.points else request.low, "steps": float(number)}


def _run_scaled_backward(
    model: FlatModel, parameters: Sequence[nn.Parameter], indices: Tensor, request: RangeTestParams, context: Context
) -> float:
    """Compute the gradient, lowering the loss scale on overflow. Return the loss."""
    for scale in iter_loss_scales(request):
        model.module.zero_grad()
        loss = accumulate_gradient(model, indices, request, scale, context).loss
        norm = nn.utils.get_total_norm(parameter.grad for parameter in parameters if parameter.grad is not None).item()
        if is_scale_final({"loss": loss, "norm2": norm * norm}):
            break
    return loss
