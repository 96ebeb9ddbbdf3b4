"""The learning rate range test: raise the learning rate until training diverges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from ripieno.trainers.hooks.step_hooks import LoopHooks
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.lr_range_test_curve import RangeCurve
from ripieno.trainers.training.training_step import (
    BackwardOptions,
    Batch,
    TrainingStep,
)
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
    if request.micro_batch_size == request.batch_size:  # the engine's default, which does not forbid dividing
        request = msgspec.structs.replace(request, micro_batch_size=None)
    model = context.model(request.model)
    model.load(inputs["weights"])
    optimizer, hooks = model.optimizer(request.optimizer), LoopHooks(model, context, {}, local=True)
    step = TrainingStep(model, request, context, optimizer, hooks, interruptible=True)
    order, curve, number, steps = context.order(0), RangeCurve(), 0, request.steps
    rates = [request.low * (request.high / request.low) ** (n / (steps - 1)) for n in range(steps)]
    positions = torch.arange(steps * request.batch_size).view(steps, -1) % len(order)
    batches = (Batch(order[positions[n]], (n + 1) / steps, {"lr": lr}) for n, lr in enumerate(rates))
    with context.randomness():
        for number, result in enumerate(step.run(batches)):
            if not curve.add(rates[number], result.loss):
                break
    return {}, {"knee": curve.knee if curve.points else request.low, "steps": float(number)}
