"""One segment of a search trial: training from one budget to the next, then validation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from math import ceil, isfinite
from typing import Any, Literal

import msgspec
import torch
from torch import optim

from ripieno.trainers.hooks.step_hooks import LoopHooks, initialize_weights, strip_memory
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.operations.evaluate import validate_weights
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.search.supernet_transfer import inherit_from_supernet
from ripieno.trainers.optimizing.lr_schedules import Scheduled, resolve_percentages
from ripieno.trainers.optimizing.optimizer_construction import (
    export_optimizer_state,
    load_optimizer_state,
    parse_state_name,
)
from ripieno.trainers.optimizing.optimizer_state_serialization import has_baseline
from ripieno.trainers.optimizing.task_optimizer import resolve_optimizer
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.device_transfer import copy_to_host, read_scalars
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_sequence import BatchSequence
from ripieno.trainers.training.epoch_batches import count_blocks, count_kept_samples
from ripieno.trainers.training.flops_and_latency import measure_costs
from ripieno.trainers.training.scheduled_options import compute_scheduled_options
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import Batch, BatchResult, TrainingStep, combine_results
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

STEP_TOLERANCE = 1e-9  # rounding tolerance, in steps, for a budget that ends exactly on a step


class TrialSchedule(msgspec.Struct, frozen=True):
    """A learning rate scheduler that steps each round or epoch of a trial of `epochs` epochs.

    With `begun`, a supernet has passed that share of the schedule, and the rest is stretched over the trial.
    """

    settings: dict[str, Any]
    per: Literal["round", "epoch"]
    epochs: float = 0.0  # 0: the trial has one segment
    begun: float | None = None


class TrialParams(TrainOptions, frozen=True, kw_only=True):
    """Train from epoch `start` to epoch `end` of the trial's own data order. Both may be fractional.

    Attributes:
        number: The trial's number. Data order and RNGs depend on the run's seed, this number and the step.
        validation: The number of leading validation samples to use. 0 uses all, and None skips validation.
        first: Seeds the initial weights; 0 gives those of `init`. Trials with the same value can be merged.
        metric: The metric that the search optimizes, if any.
        costs: Cost metrics to report; see `measure_costs`.
        last: The trial ends with this segment, so the optimizer state is not output.
        epochs: The length of the whole trial, if it may go on after this segment.
        least: The value of `metric` that the trial must reach, in the direction of `mode`, for its weights to be
            output.
        supernet: The arguments of the supernet whose weights and optimizer state are the first segment's inputs.
        seed: Takes the place of `number` and `first`, so that the trial equals a `train` run with this seed.
        start_model: The arguments of the model whose weights are the first segment's input, if it freezes others.
    """

    number: int
    start: float
    end: float
    optimizer: dict[str, Any]
    validation: int | None
    model: dict[str, Any]
    first: int = 0
    schedule: TrialSchedule | None = None
    metric: str | None = None
    costs: tuple[str, ...] = ()
    last: bool = False
    epochs: float = 0.0
    least: float | None = None
    mode: Literal["max", "min"] = "max"
    supernet: dict[str, Any] | None = None
    seed: int | None = None
    start_model: dict[str, Any] | None = None

    def seed_context(self, context: Context) -> Context:
        """Return the context that seeds the data order and the RNGs."""
        return context.with_seed(derive_seed(context.seed, "trial", self.number) if self.seed is None else self.seed)


def run_trial(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train one segment, and output "weights" and "optimizer".

    The inputs "weights" and "optimizer" continue the previous segment. "weights" alone sets the initial weights.
    If this worker ran that segment last, they are still on its GPU.

    Metrics: train_loss (the segment's mean), samples, diverged and validation_<name>.

    Three outcomes are results without outputs, not failures:
        diverged: The loss, the weights or `metric` is not finite. The other metrics are samples and, if it is the
            cause, `metric`.
        is_outperformed: `metric` did not reach `least`. The other metrics are reported.
        out_of_memory: The model does not fit. There are no other metrics.
    Raises:
        WeightsMismatch, OptimizerInvalid, ModelUnsupported, BlockMissing.
    Exact: The segments from a to b and from b to c give the same bits as one from a to c.
    Cost: 0.2 ms of overhead per step, plus one forward pass over the validation samples.
    """
    request = msgspec.convert(params, TrialParams)
    try:
        return _run_segment(request, inputs, context)
    except MemoryError, torch.OutOfMemoryError:
        return {}, {"out_of_memory": 1.0}


def count_steps(epochs: float, per_epoch: int) -> int:
    """Return the number of steps in `epochs` epochs."""
    return ceil(epochs * per_epoch - STEP_TOLERANCE)


def _run_segment(request: TrialParams, inputs: Mapping[str, Tensors], context: Context) -> Outputs:
    samples = {split: context.samples(split) for split in (Split.TRAIN, Split.VALIDATION)}
    seeded = request.seed_context(context)
    if not request.start:  # what the previous trial has left must not take memory beside this one
        context.kept.drop("weights")
        context.kept.drop("optimizer")
    if request.supernet is not None and not request.start:
        inputs = inherit_from_supernet(request.supernet, request.model, request.optimizer, inputs, context)
    if request.start_model not in (None, request.model):
        inputs = {"weights": _freeze_anew(inputs["weights"], request, context)}
    model = seeded.model(request.model)
    settings = resolve_optimizer(context.task, model.module, request.optimizer)
    request = msgspec.structs.replace(request, optimizer=dict(settings))
    first = inputs["weights"] if "weights" in inputs else make_initial_weights(request, context)
    model.load(context.kept.take("weights", first), is_watched=False)
    optimizer = model.optimizer(request.optimizer)
    _load_state(optimizer, model, context.kept.take("optimizer", inputs.get("optimizer", {})))
    hooks = LoopHooks(model, seeded, inputs.get("optimizer", {}), local=False)
    step = TrainingStep(model, request, seeded, optimizer, hooks)
    seen = train_segment(step, request, inputs.get("optimizer", {}))
    weights = model.weights(on_device=True)
    metrics = compute_segment_metrics(
        request,
        seen,
        squared_norm(weights[PARAMETERS]),
        lambda count: validate_weights(model, weights, range(count), seeded, request.metric),
        samples[Split.VALIDATION],
    )
    if metrics["diverged"] or "beaten" in metrics:
        return {}, metrics
    metrics |= {**measure_costs(request.costs, model.module, seeded), **read_scalars(hooks.metrics)}
    if request.last:
        return {"weights": download_joined(weights)}, metrics
    # The host needs both even if the trial goes on here: the next segment overwrites the state on the device, and a
    # snapshot or the loss of this worker may come at any time.
    state = export_optimizer_state(optimizer, model.trained, to_cpu=has_baseline(optimizer))
    # Where a counter belongs depends on the optimizer's options, which the next segment may change.
    state |= download_joined({name: tensor for name, tensor in state.items() if not tensor.dim()})
    state |= copy_to_host(step.export_state())
    outputs = {"weights": weights, "optimizer": state}
    return {role: context.kept.download(role, value) for role, value in outputs.items()}, metrics


def _load_state(optimizer: optim.Optimizer, model: FlatModel, state: Tensors) -> None:
    """Do as `load_optimizer_state`. Tensors that were kept on the device are not copied, which would double them."""
    state = strip_memory(state)
    parameters = model.trained
    load_optimizer_state(optimizer, parameters, {name: tensor for name, tensor in state.items() if tensor.is_cpu})
    for name, tensor in state.items():
        if not tensor.is_cpu:
            number, key = parse_state_name(name)
            optimizer.state[parameters[number]][key] = tensor.contiguous()


def compute_segment_metrics(
    request: TrialParams,
    seen: BatchResult,
    norm2: float,
    validate: Callable[[int], Mapping[str, float]],
    available: int,
) -> dict[str, float]:
    """Return a segment's metrics. `norm2` is the weights' squared norm, and `validate` takes a sample count."""
    metrics = {"diverged": 0.0, "samples": float(seen.samples)}
    if not (isfinite(seen.loss) and isfinite(norm2)):
        return {**metrics, "diverged": 1.0}
    count = 0 if request.validation is None else min(request.validation or available, available)
    values = validate(count) if count else {}
    chosen_by = f"validation_{request.metric}"
    if not isfinite(value := values.get(chosen_by, 0.0)):
        return {**metrics, "diverged": 1.0, chosen_by: value}
    if request.least is not None and chosen_by in values:
        is_outperformed = value < request.least if request.mode == "max" else value > request.least
        metrics |= {"beaten": 1.0} if is_outperformed else {}
    return {**metrics, **values, **({"train_loss": seen.loss} if seen.weight else {})}


def make_initial_weights(request: TrialParams, context: Context) -> Tensors:
    seed = derive_seed(context.seed, "first weights", request.first) if request.first else context.seed
    seeded = context.with_seed(seed if request.seed is None else request.seed)
    weights = initialize_weights(request.model, seeded.make_first_weights(request.model), Split.TRAIN, seeded)
    context.require_keepable(request.model, weights)
    return weights


def _freeze_anew(weights: Tensors, request: TrialParams, context: Context) -> Tensors:
    """Convert the weights of `start_model` to the layout of the trial's own model."""
    assert request.start_model is not None
    state = context.outline(request.start_model).layout.to_state_dict(weights)
    return context.outline(request.model).layout.flatten_state(state)


def train_segment(step: TrainingStep, request: TrialParams, state: Tensors) -> BatchResult:
    """Train the segment's batches, continuing from the stored optimizer `state`, and return their totals."""
    step.load_scaler(state)
    return combine_results(step.run(_iter_batches(request, step.context)))


def _iter_batches(request: TrialParams, seeded: Context) -> Iterator[Batch]:
    size, drop_last = request.batch_size, request.drop_last
    per_epoch = count_blocks(count_kept_samples(seeded.samples(Split.TRAIN), size, drop_last), size)
    first, end, whole = (count_steps(epochs, per_epoch) for epochs in (request.start, request.end, request.epochs))
    if (schedule := request.schedule) is not None:
        period = per_epoch if schedule.per == "epoch" else 1
        steps = count_steps(schedule.epochs or request.end, per_epoch)
        settings = resolve_percentages(schedule.settings, ceil(steps / period))
    for number, indices in enumerate(BatchSequence(0, first, size, end - first, drop_last).indices(seeded), first):
        options, position = None, number
        if schedule is not None:
            if schedule.begun is not None:
                position = int(steps * (schedule.begun + (1 - schedule.begun) * number / max(whole, end)))
            options = compute_scheduled_options(
                seeded, Scheduled(settings, position // period), request.optimizer, request.model
            )
        yield Batch(indices, (number + 1) / max(whole, end), options, number)
