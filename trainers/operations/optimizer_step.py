"""One optimizer step on the mean of the quorum's gradients."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.aggregation.model_averaging import average_buffers_into
from ripieno.trainers.hooks.sparsity_masks import mask_average, strip_unmasked_average, update_masked_ema
from ripieno.trainers.operations.flat_weight_update import UpdateParams, update_flat_weights
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from ripieno.trainers.tensors.deterministic_sums import (
    copy_flat,
    squared_distance,
    squared_norm,
    step_statistics,
    weighted_mean,
)
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS, UNUSED, select_frozen
from ripieno.trainers.weights.moving_averages import average_versions


class AggregateParams(UpdateParams, frozen=True, kw_only=True):
    """Parameters of the "aggregate" operation.

    Attributes:
        gradients: Work ids of the gradients in the quorum.
        samples: Each gradient's sample count.
        keep_mean: Also output the mean gradient.
        measure_rate: Report the effective learning rate, even without `keep_mean`.
        weights: Each gradient's loss weight. None uses the sample counts.
        ema: Decay of the weights' exponential moving average, or None.
        lawa: Names of the inputs to average with the new weights, or None.
        coast: Also output "coasted".
        rough_norm: The metric norm2 does not affect a step's size; see `squared_norm`.
    """

    gradients: list[int]
    samples: list[float]
    keep_mean: bool
    measure_rate: bool = False
    weights: list[float] | None = None
    ema: float | None = None
    lawa: list[str] | None = None
    coast: bool = False
    rough_norm: bool = False

    @property
    def loss_weights(self) -> list[float]:
        """Each gradient's weight, or its sample count if all weights are 0."""
        return self.weights if self.weights and any(self.weights) else self.samples


def aggregate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Average the gradients, clip the mean ḡ, and take one optimizer step with the run's hooks.

    Gradients are weighted by loss weight and floating-point buffers by sample count. Other buffers come from the lowest
    work id. An unused parameter counts as zero, and is not stepped if no gradient used it.

    Inputs: "weights", "optimizer" and each "gradient.<work id>".

    Outputs:
        weights, optimizer: The new values.
        mean: ḡ before clipping, with `keep_mean`.
        average: With `ema`, the input "average" (default: the new weights) updated; with `lawa`, the mean of the
            versions.
        coasted: With `coast`, the weights after one more step on a zero gradient, which extrapolates the momentum.
    Metrics:
        norm2, learning_rate: ‖ḡ‖² before clipping, and this step's learning rate.
        effective_learning_rate: With `keep_mean` or `measure_rate`; see `Stepper`.
        step_norm2, step_dot_gradient: ‖Δ‖² and ḡ·Δ, where Δ is "weights" minus the input "previous_weights", if given.
        change_norm2: The squared distance of ḡ from the input "previous_mean", if given.
    Raises:
        WeightsMismatch: An input does not fit the model.
        ScheduleInvalid: The schedule has ended.
    Exact: Sums are in float64 and in order of work id. A single gradient gives the same bits as `loss.backward();
        clip_grad_norm_(…); optimizer.step()`.
    """
    request = msgspec.convert(params, AggregateParams)
    mean, new, unused = _average_gradients(request, inputs, context)
    kept = {"mean": mean} if request.keep_mean else {}
    gradient = mean[PARAMETERS]
    metrics = {"norm2": squared_norm(gradient, rough=request.rough_norm), **_compute_step_metrics(inputs, gradient)}
    stepper = context.stepper(request.model, request.optimizer)
    if inputs["optimizer"] and not stepper.has_had_state:  # only the first state was in private memory
        stepper.has_had_state = True
        release_freed_memory()
    stepped = gradient.clone() if kept and request.changes_gradient else gradient
    update = update_flat_weights(new, stepped, inputs["optimizer"], request, stepper, context, unused=unused)
    metrics |= {"learning_rate": float(update.options["lr"]), **update.hook_metrics}
    if request.keep_mean or request.measure_rate:
        metrics["effective_learning_rate"] = float(stepper.effective_learning_rate(gradient, update.state))
    if request.coast:
        kept["coasted"] = {**new, PARAMETERS: new[PARAMETERS].clone()}
        stepper.step(kept["coasted"][PARAMETERS], torch.zeros_like(gradient), update.state, None, update.options)
    return {"weights": new, **average_weights(request, inputs, new, update.state, context), **kept}, metrics


def _average_gradients(
    request: AggregateParams, inputs: Mapping[str, Tensors], context: Context
) -> tuple[Tensors, Tensors, frozenset[int]]:
    """Return the mean gradient, a copy of the weights with averaged buffers, and the parameters without a gradient."""
    layout, weights = context.outline(request.model).layout, inputs["weights"]
    work_ids, samples, loss_weights = zip(
        *sorted(zip(request.gradients, request.samples, request.loss_weights, strict=True)), strict=True
    )
    values = {f"gradient.{work_id}": inputs[f"gradient.{work_id}"] for work_id in work_ids}
    for label, value in {"weights": weights, **values}.items():
        layout.require_fits(label, value)
    gradients = list(values.values())
    output = context.room({PARAMETERS: weights[PARAMETERS]}) if request.keep_mean else {}
    mean = weighted_mean([value[PARAMETERS] for value in gradients], loss_weights, output.get(PARAMETERS))
    names = [BUFFER + name for name in layout.buffers]
    new = context.room({**weights, **{name: gradients[0][name] for name in names}})
    copy_flat(weights[PARAMETERS], new[PARAMETERS])
    for name, tensor in select_frozen(weights).items():
        new[name].copy_(tensor)
    average_buffers_into({name: new[name] for name in names}, gradients, samples)
    unused = frozenset.intersection(*(frozenset(g[UNUSED].tolist() if UNUSED in g else ()) for g in gradients))
    return output or {PARAMETERS: mean}, new, unused


def average_weights(
    request: AggregateParams, inputs: Mapping[str, Tensors], new: Tensors, state: Tensors, context: Context
) -> Mapping[str, Tensors]:
    """Return the output "optimizer", given the new `state`, and "average" if this step makes one."""
    if request.ema is not None:
        average, state = update_masked_ema(new, inputs.get("average"), state, request.ema, context.task)
        return {"optimizer": state, "average": average}
    outputs = {"optimizer": strip_unmasked_average(state)}
    if request.lawa is not None:
        average = average_versions([*(inputs[name] for name in request.lawa), new])
        outputs["average"] = mask_average(average, new, context.task)
    return outputs


def _compute_step_metrics(inputs: Mapping[str, Tensors], mean: Tensor) -> dict[str, float]:
    metrics = {}
    if "previous_weights" in inputs:
        now, before = inputs["weights"][PARAMETERS], inputs["previous_weights"][PARAMETERS]
        metrics["step_norm2"], metrics["step_dot_gradient"] = step_statistics(mean, now, before)
    if "previous_mean" in inputs:
        metrics["change_norm2"] = squared_distance(mean, inputs["previous_mean"][PARAMETERS])
    return metrics
