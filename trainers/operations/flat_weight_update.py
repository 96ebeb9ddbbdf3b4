"""The update of flat weights along a mean gradient, for the central exchange and the all-reduce."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor

from ripieno.trainers.hooks.step_hooks import FlatStep, step_with_hooks
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.optimizing.lr_schedules import Scheduled
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.scheduled_options import compute_scheduled_options
from ripieno.trainers.training.training_loop_options import StepOptions
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


class UpdateParams(StepOptions, frozen=True, kw_only=True):
    """The parameters of a work item that determine its update.

    Attributes:
        lr_factor: Multiplier of the scheduled learning rate.
        progress: The fraction of the training that is done after this step.
    """

    model: dict[str, Any]
    optimizer: dict[str, Any]
    scheduled: Scheduled | None = None
    lr_factor: float = 1.0
    progress: float = 1.0


class FlatUpdate(NamedTuple):
    """The optimizer's new state, the options that it stepped with, and the metrics of the hooks."""

    state: Tensors
    options: Mapping[str, Any]
    hook_metrics: dict[str, float]


def update_flat_weights(
    weights: Tensors,
    gradient: Tensor,
    state: Tensors,
    request: UpdateParams,
    stepper: Stepper,
    context: Context,
    *,
    unused: frozenset[int],
    resident: bool = False,
    whole_norm2: float | None = None,
) -> FlatUpdate:
    """Apply the schedule, clip the gradient, and take one optimizer step between the run's hooks.

    Args:
        weights: The parameters before the step, and the new buffers. Overwritten.
        gradient: The flat mean gradient. Overwritten if `request.changes_gradient`.
        state: The state of the optimizer and the hooks. Overwritten only if `resident`.
        unused: Indices of the parameters without a gradient.
        resident: The weights and the state are a replica's. Otherwise, the new state is allocated as an output.
        whole_norm2: If `gradient` is a shard, the squared norm of the whole gradient, for clipping.
    Raises:
        ScheduleInvalid: The schedule has ended.
    Exact: On a whole gradient, the bits of `clip_grad_norm_(…); optimizer.step()`.
    Cost: Without hooks, no copy of the weights and no wait for the device.
    """
    options = _get_step_options(request, stepper, context)
    request.transform_gradient(gradient)
    clip_norm = request.clip_norm
    if clip_norm is not None and whole_norm2 is not None:
        gradient.mul_(min(1.0, clip_norm / (whole_norm2**0.5 + 1e-6)))  # as clip_grad_norm_ does
        clip_norm = None

    def step_optimizer(before: Tensors, after: Tensors | None) -> Tensors:
        return stepper.step(weights[PARAMETERS], gradient, before, clip_norm, options, after, unused, in_place=resident)

    learning_rate = float(options["lr"])
    step = FlatStep(
        request.model, request.optimizer, weights, gradient, request.progress, learning_rate, unused, resident
    )
    out = _reuse_state(state) if resident else context.room(state)
    new_state, hook_metrics = step_with_hooks(step, step_optimizer, state, out, context)
    return FlatUpdate(new_state, options, hook_metrics)


def _get_step_options(request: UpdateParams, stepper: Stepper, context: Context) -> Mapping[str, Any]:
    """Return the optimizer's options for this step, after the schedule and `lr_factor`."""
    options = dict(stepper.options)
    if request.scheduled is not None:
        options.update(compute_scheduled_options(context, request.scheduled, request.optimizer, request.model))
    if request.lr_factor != 1:
        options["lr"] *= request.lr_factor
    return options


def _reuse_state(state: Tensors) -> Tensors:
    """Return outputs that share the state's memory, except for scalars such as the step count."""
    return {name: tensor if tensor.dim() else tensor.clone() for name, tensor in state.items()}
