"""The gradient of the loss on one training batch."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from math import isfinite
from typing import Any

import msgspec
from torch import Tensor

from ripieno.trainers.errors import NonFinite
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.search.autohas_subnet_rewards import Subnet, select_subnet
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.training_step import BackwardOptions, BatchResult, TrainingStep
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class GradientParams(BackwardOptions, frozen=True, kw_only=True):
    """Batch `block` of `epoch`, both from 0. `chance` is the work id that seeds the RNGs; None uses the item's own."""

    epoch: int
    block: int
    model: dict[str, Any]
    chance: int | None = None
    rough_norm: bool = False  # norm2 only informs the quorum; see `squared_norm`
    subnet: Subnet | None = None  # for a supernet
    upcoming: tuple[tuple[int, int], ...] = ()  # the (epoch, block) pairs reserved for this worker's next steps

    def get_rng_context(self, context: Context) -> Context:
        """Return the context whose work id seeds the RNGs."""
        return context if self.chance is None else context.for_work(self.chance)

    def indices(self, context: Context) -> Tensor:
        """Begin the step, and return the indices of the block's samples. Raises BlockMissing."""
        blocks = ((self.epoch, self.block), *self.upcoming)
        steps = ((epoch, context.block(epoch, block, self.batch_size, self.drop_last)) for epoch, block in blocks)
        return next(context.iter_steps(Split.TRAIN, steps, self.micro_batch_size))


def compute_gradient(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Compute the output "gradient", with the buffers after the forward pass, at the input "weights".

    Metrics: loss (the batch mean), norm2 (‖g‖²), samples, weight (if it differs from samples) and,
    in float16, the loss_scale that did not overflow.

    Raises:
        NonFinite: The loss or the gradient is NaN or Inf.
        ModelChanged: The module modifies its own parameters.
        Interrupted, BlockMissing, WeightsMismatch.
    Cost: The forward and backward pass, plus 0.3 ms and 0.5 ms per million parameters. On an accelerator, one
        copy of the trainable parameters each way, and two waits.
    """
    request = msgspec.convert(params, GradientParams)
    model, indices = context.model(request.model), request.indices(context)
    model.load(inputs["weights"])
    rewards = select_subnet(request.subnet, model, context)
    step = TrainingStep(model, request, context, interruptible=True)
    step.measure = partial(model.find_modified, inputs["weights"])
    with request.get_rng_context(context).randomness():
        result = step.compute_gradient(indices)
    model.require_unmodified(result.measured)
    value = model.take_gradient(context.room(model.like()))  # allocated late, to reuse the memory of the pass
    metrics = rewards | make_metrics(step, result, squared_norm(value[PARAMETERS], rough=request.rough_norm))
    require_finite(metrics, request.epoch, request.block)
    return {"gradient": value}, metrics


def make_metrics(step: TrainingStep, result: BatchResult, norm2: float) -> dict[str, float]:
    """Return the metrics of `compute_gradient`."""
    metrics = {"loss": result.loss, "norm2": norm2, "samples": float(result.samples)}
    metrics |= {} if result.weight == result.samples else {"weight": result.weight}
    return metrics | ({"loss_scale": step.scale} if step.precision == "float16" else {})


def require_finite(metrics: Mapping[str, float], epoch: int, block: int) -> None:
    """Raise NonFinite unless loss and norm2 are finite."""
    for quantity, metric in (("loss", metrics["loss"]), ("gradient", metrics["norm2"])):
        if not isfinite(metric):
            raise NonFinite(quantity, epoch, block)
