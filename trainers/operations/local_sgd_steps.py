"""Local SGD: several steps on one worker, returned as a pseudo-gradient for the outer optimizer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, optim

from ripieno.trainers.hooks.step_hooks import LoopHooks, strip_memory
from ripieno.trainers.operations.batch_gradient import (
    make_metrics,
    require_finite,
)
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.optimizing.lr_schedules import Scheduled
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, load_optimizer_state
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.device_transfer import copy_to_host, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.scheduled_options import compute_scheduled_options
from ripieno.trainers.training.training_step import (
    BackwardOptions,
    Batch,
    TrainingStep,
    combine_results,
)
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, UNUSED, select_counters, select_mutable


class BatchRange(NamedTuple):
    """`blocks` consecutive batches of `epoch`, starting at `first`. Epochs and batches count from 0."""

    epoch: int
    first: int
    blocks: int


class LocalStepsParams(BackwardOptions, frozen=True, kw_only=True):
    """One step on each of the first `stop_after` batches in `blocks`.

    `optimizer` is the inner optimizer. For `chance`, see `Gradient`.
    """

    blocks: tuple[BatchRange, ...]
    stop_after: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    scheduled: Scheduled | None = None
    chance: int | None = None
    progress: float = 1.0

    def batches(self, context: Context) -> Iterator[Tensor]:
        """Yield the sample indices of each step. Raises BlockMissing."""
        numbers = ((part.epoch, part.first + offset) for part in self.blocks for offset in range(part.blocks))
        steps = ((epoch, context.block(epoch, number, self.batch_size, self.drop_last)) for epoch, number in numbers)
        return context.iter_steps(Split.TRAIN, islice(steps, self.stop_after), self.micro_batch_size)


def run_local_steps(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train from the weights w to w', and return the pseudo-gradient w - w'.

    If canceled, it returns the steps completed so far. A parameter that had no gradient and did not change is marked
    unused.

    Inputs:
        weights: The weights w.
        inner: The inner optimizer's state, if any.
        own: This worker's previous pseudo-gradient, if the weights do not include it yet. It is subtracted from w.
    Outputs: "gradient", with the final buffers, and the new "inner". They stay on the device if the weights are there.

    Metrics: steps, loss (the mean of the batches before their steps), norm2 (‖w - w'‖²), samples, weight and, for SGD,
    reach (the distance that the steps move along a constant unit gradient).

    Raises:
        Interrupted: Canceled before the first step finished.
        NonFinite, BlockMissing, WeightsMismatch, ScheduleInvalid.
    Exact: w' equals that of a plain loop of `zero_grad, loss.backward(), clip_grad_norm_, step` bit for bit. Canceling
        after n steps equals requesting n steps.
    Source: Douillard et al. 2023, DiLoCo, arXiv:2311.08105, algorithm 1.
    """
    request = msgspec.convert(params, LocalStepsParams)
    model = context.model(request.model)
    weights = inputs["weights"]
    if (own := inputs.get("own")) is not None:
        weights = {**weights, **select_counters(own), PARAMETERS: weights[PARAMETERS] - own[PARAMETERS]}
    on_device = not weights[PARAMETERS].is_cpu
    model.load(weights)
    optimizer, state = model.optimizer(request.optimizer), inputs.get("inner", {})
    load_optimizer_state(optimizer, model.trained, strip_memory(state))
    step = TrainingStep(model, request, context, optimizer, LoopHooks(model, context, state, local=True))
    step.interruptible = True
    metrics, used = take_local_steps(step, request)
    memory = step.export_state()
    update = select_mutable(model.weights(on_device=on_device))
    delta = torch.sub(weights[PARAMETERS], update[PARAMETERS], out=update[PARAMETERS])
    metrics["norm2"] = squared_norm(delta)
    require_finite(metrics, *request.blocks[0][:2])
    moved = read_scalars({n: part.any() for n, part in enumerate(model.layout.views(delta)) if n not in used})
    unused = [number for number, flag in moved.items() if not flag]
    gradient = {**update, **({UNUSED: torch.tensor(unused)} if unused else {})}
    inner = export_optimizer_state(optimizer, model.trained, to_cpu=not on_device)
    return {"gradient": gradient, "inner": inner | (memory if on_device else copy_to_host(memory))}, metrics


def take_local_steps(step: TrainingStep, request: LocalStepsParams) -> tuple[dict[str, float], set[int]]:
    """Train until done or canceled. Return the metrics, and the indices of the parameters that had a gradient."""
    context, used = step.context, set[int]()
    options = (
        compute_scheduled_options(context, request.scheduled, request.optimizer, request.model)
        if request.scheduled
        else None
    )

    def iter_batches() -> Iterator[Batch]:
        for indices in request.batches(context):
            yield Batch(indices, request.progress, options)
            used.update(number for number, parameter in enumerate(step.parameters) if parameter.grad is not None)
            step.interruptible = False  # half a step would leave its trace in the buffers
            if step.is_interrupted():
                return

    with step.seed_rngs(context.work_id if request.chance is None else request.chance):
        results = list(step.run(iter_batches()))
    metrics = make_metrics(step, combine_results(results), 0.0) | {"steps": float(len(results))}
    if request.optimizer["name"].lower() == "sgd" and type(step.optimizer) is optim.SGD:
        group = step.optimizer.param_groups[0]
        metrics["reach"] = len(results) * group["lr"] * (1 - group["dampening"]) / (1 - group["momentum"])
    return metrics, used
