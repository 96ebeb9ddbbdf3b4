"""One step of the optimizer along the mean of the counted gradients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from torch import Tensor

from trainers.aggregation.values import mean_of_buffer
from trainers.kinds.kind import Json, Outputs
from trainers.numbers.mean import squared_distance, squared_norm, step_statistics, weighted_mean
from trainers.numbers.tensors import Tensors
from trainers.optimizing.schedules import Scheduled
from trainers.optimizing.stepper import Stepper
from trainers.training.context import Context
from trainers.weights.averaging import moved_towards, uniform_mean
from trainers.weights.layout import BUFFER, PARAMETERS, UNUSED, standing


class Aggregate(msgspec.Struct, frozen=True, kw_only=True):
    """gradients: work ids of the counted ones. samples: > 0, of each. weights: >= 0, how much each counts; None: its
    samples. clip_norm: > 0, of the mean gradient.

    keep_mean: also put out the mean. lr_factor: > 0, multiplies the learning rate, the scheduled one if there is one.
    ema: in (0, 1), how much of the averaged weights stays; None: there are none. lawa: inputs whose mean with the new
    weights is put out as "average". coast: also put out "coasted". model, optimizer: see Init.
    """

    gradients: list[int]
    samples: list[float]
    optimizer: dict[str, Any]
    clip_norm: float | None
    keep_mean: bool
    model: dict[str, Any]
    weights: list[float] | None = None
    scheduled: Scheduled | None = None
    lr_factor: float = 1.0
    ema: float | None = None
    lawa: list[str] | None = None
    coast: bool = False

    @property
    def loss_weights(self) -> list[float]:
        """How much each gradient counts; its samples if no gradient has any weight."""
        return self.weights if self.weights and any(self.weights) else self.samples


def aggregate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Inputs "weights", "optimizer", "gradient.<work id>"s; outputs the new "weights" and "optimizer".

    The mean ḡ weights each gradient by its weight, and floating-point buffers by its samples, while all other buffers
    come from the lowest work id. Then the gradient is clipped and the optimizer steps. A parameter that some gradients
    did not use counts as zero in them; one that none used is not stepped.

    Output "mean", if kept: {"parameters": ḡ before clipping}. Output "average", with `ema`: input "average", or the new
        weights if there is none, moved towards the new weights; with `lawa`: their mean with earlier ones.
    Output "coasted": the new weights after one step more, along a gradient of zeros: where momentum is taking them.
    Metrics: norm2 (‖ḡ‖² before clipping), learning_rate (of this step) and, if the mean is kept,
        effective_learning_rate (see `Stepper`); with input "previous_weights" also step_norm2 = ‖Δ‖² and
        step_dot_gradient = ḡ·Δ, Δ = weights - previous weights; with "previous_mean" also change_norm2 = ‖ḡ - it‖².
    Raises:
        WeightsMismatch: a gradient or the weights are another model's. ScheduleInvalid: the schedule has ended.
    Exact: all sums in float64 and in order of work id, see `weighted_mean`; a single gradient takes the same step as
        `loss.backward(); clip_grad_norm_(…); optimizer.step()`, bit for bit. Inputs are not modified.
    """
    asked = msgspec.convert(params, Aggregate)
    layout = context.model(asked.model).layout
    counted = sorted(zip(asked.gradients, asked.samples, asked.loss_weights, strict=True))
    values = {f"gradient.{work_id}": inputs[f"gradient.{work_id}"] for work_id, _, _ in counted}
    weights = inputs["weights"]
    for what, value in {"weights": weights, **values}.items():
        layout.require_fits(what, value)
    gradients, samples = list(values.values()), [count for _, count, _ in counted]
    kept = {"mean": context.room({PARAMETERS: weights[PARAMETERS]})} if asked.keep_mean else {}
    mean = weighted_mean(
        [value[PARAMETERS] for value in gradients],
        [weight for _, _, weight in counted],
        kept["mean"][PARAMETERS] if kept else None,
    )
    metrics = {"norm2": squared_norm(mean), **_statistics(inputs, mean)}
    names = [BUFFER + name for name in layout.buffers]
    new = context.room({**weights, **{name: gradients[0][name] for name in names}})
    for name, tensor in {PARAMETERS: weights[PARAMETERS], **standing(weights)}.items():
        new[name].copy_(tensor)
    for name in names:
        mean_of_buffer(name, [value[name] for value in gradients], samples, new[name])
    stepper = context.stepper(asked.model, asked.optimizer)
    options = step_options(asked, stepper, context)
    state = stepper.step(
        new[PARAMETERS],
        mean.clone() if kept and asked.clip_norm is not None else mean,
        inputs["optimizer"],
        asked.clip_norm,
        options,
        context.room(inputs["optimizer"]),
        frozenset.intersection(*(frozenset(value[UNUSED].tolist() if UNUSED in value else ()) for value in gradients)),
    )
    metrics["learning_rate"] = float(options["lr"])
    if asked.keep_mean:
        metrics["effective_learning_rate"] = stepper.effective_learning_rate(kept["mean"][PARAMETERS], state)
    if asked.coast:
        kept["coasted"] = {**new, PARAMETERS: new[PARAMETERS].clone()}
        stepper.step(kept["coasted"][PARAMETERS], torch.zeros_like(mean), state, None, options)
    return {"weights": new, "optimizer": state, **kept, **average_weights(asked, inputs, new)}, metrics


def step_options(asked: Aggregate, stepper: Stepper, context: Context) -> Mapping[str, Any]:
    """Return the optimizer's options for this step, after the schedule and `lr_factor`."""
    changed = dict(stepper.options)
    if asked.scheduled is not None:
        changed.update(context.scheduled(asked.scheduled, asked.optimizer))
    if asked.lr_factor != 1:
        changed["lr"] *= asked.lr_factor
    return changed


def average_weights(asked: Aggregate, inputs: Mapping[str, Tensors], new: Tensors) -> Mapping[str, Tensors]:
    """Return the output "average", if this step makes one."""
    if asked.lawa is not None:
        return {"average": uniform_mean([*(inputs[name] for name in asked.lawa), new])}
    if asked.ema is not None:
        return {"average": moved_towards(new, inputs.get("average", new), asked.ema)}
    return {}


def _statistics(inputs: Mapping[str, Tensors], mean: Tensor) -> dict[str, float]:
    metrics = {}
    if "previous_weights" in inputs:
        now, before = inputs["weights"][PARAMETERS], inputs["previous_weights"][PARAMETERS]
        metrics["step_norm2"], metrics["step_dot_gradient"] = step_statistics(mean, now, before)
    if "previous_mean" in inputs:
        metrics["change_norm2"] = squared_distance(mean, inputs["previous_mean"][PARAMETERS])
    return metrics
