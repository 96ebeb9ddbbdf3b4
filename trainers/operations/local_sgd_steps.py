"""Local SGD: several steps on one worker, returned as a pseudo-gradient for the outer optimizer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from math import isfinite
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import Interrupted
from ripieno.trainers.hooks.step_hooks import LoopHooks, strip_memory
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.batch_gradient import make_scale_metric, make_size_metrics, require_finite
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.optimizing.dynamo_import_avoidance import make_eager
from ripieno.trainers.optimizing.lr_schedules import Scheduled
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, load_optimizer_state, set_options
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.device_transfer import copy_to_host, read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.backward import BackwardOptions, accumulate_gradient, iter_loss_scales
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

    def get_rng_context(self, context: Context) -> Context:
        """Return the context whose work id seeds this work's random numbers."""
        return context if self.chance is None else context.for_work(self.chance)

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
    reach (see `compute_reach`).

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
    for scale in iter_loss_scales(request):
        model.load(weights)
        live, trainable = _restore_inner_optimizer(model, request, inputs.get("inner", {}), context)
        hooks = LoopHooks(model, context, inputs.get("inner", {}), local=True)
        taken = _take_local_steps(model, live, hooks, request, scale, context)
        memory = hooks.finish()
        update = select_mutable(model.weights(on_device=on_device))
        delta = torch.sub(weights[PARAMETERS], update[PARAMETERS], out=update[PARAMETERS])
        metrics = {"loss": taken.loss, "norm2": squared_norm(delta), **make_size_metrics(taken.samples, taken.weight)}
        if isfinite(metrics["norm2"]):
            break
    require_finite(metrics, *request.blocks[0][:2])
    metrics |= {"steps": float(taken.steps), **compute_reach(live, taken.steps)}
    moved = read_scalars({n: step.any() for n, step in enumerate(model.layout.views(delta)) if n not in taken.used})
    unused = [number for number, flag in moved.items() if not flag]
    gradient = {**update, **({UNUSED: torch.tensor(unused)} if unused else {})}
    inner = export_optimizer_state(live, trainable, to_cpu=not on_device)
    inner |= memory if on_device else copy_to_host(memory)
    return {"gradient": gradient, "inner": inner}, metrics | make_scale_metric(request, scale)


def compute_reach(live: optim.Optimizer, steps: int) -> dict[str, float]:
    """Return the metric "reach" for SGD: the distance that the steps move along a constant unit gradient."""
    if type(live) is not make_eager(optim.SGD):
        return {}
    group = live.param_groups[0]
    return {"reach": steps * group["lr"] * (1 - group["dampening"]) / (1 - group["momentum"])}


def _restore_inner_optimizer(
    model: FlatModel, request: LocalStepsParams, memory: Tensors, context: Context
) -> tuple[optim.Optimizer, dict[int, nn.Parameter]]:
    """Restore the inner optimizer. Return it and its parameters by layout index."""
    trainable = model.trained
    live = model.optimizer(request.optimizer)
    load_optimizer_state(live, trainable, strip_memory(memory))
    if request.scheduled is not None:
        set_options(live, context.scheduled(request.scheduled, request.optimizer))
    return live, trainable


class LocalStepsResult(NamedTuple):
    """Totals of the local steps. `used` holds the indices of the parameters that had a gradient."""

    steps: int
    samples: int
    loss: float
    weight: float
    used: set[int]


def _take_local_steps(
    model: FlatModel, live: optim.Optimizer, hooks: LoopHooks, request: LocalStepsParams, scale: float, context: Context
) -> LocalStepsResult:
    """Train until all steps are done or the work item is canceled. Raises Interrupted."""
    steps = samples = 0
    total = weight = 0.0
    used: set[int] = set()
    with request.get_rng_context(context).randomness():
        for indices in request.batches(context):
            live.zero_grad()
            try:
                passed = accumulate_gradient(model, indices, request, scale, context)
            except Interrupted:
                if not steps:
                    raise
                break
            total, weight = total + passed.loss * passed.weight, weight + passed.weight
            used.update(number for number, parameter in model.trained.items() if parameter.grad is not None)
            request.prepare_step(model.trained.values())
            hooks.step(live, request.progress)
            steps, samples = steps + 1, samples + len(indices)
    live.zero_grad()
    return LocalStepsResult(steps, samples, total / weight if weight else 0.0, weight, used)
