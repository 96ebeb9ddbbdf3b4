"""Evaluation of an AutoHAS candidate: a few steps on a temporary copy of the weights, then validation."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from math import isfinite
from typing import Any

import msgspec
import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from ripieno.trainers.hooks.step_hooks import LoopHooks, initialize_weights
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.supernet_weight_slicing import (
    SubnetMapping,
    extract_subnet,
    get_group_weights,
    grow_supernet,
)
from ripieno.trainers.operations.evaluate import validate_weights
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_sequence import BatchSequence
from ripieno.trainers.training.divisible_batches import iter_passes, load_divisible
from ripieno.trainers.training.flops_and_latency import measure_costs
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

MIN_CUT_STEPS = 16  # fewer would not repay the comparison of divided batches, which each architecture needs
BATCH_NORM_BATCHES = 20  # batches for re-estimating BatchNorm statistics


class CandidateParams(TrainOptions, frozen=True, kw_only=True):
    """Train `steps` steps from batch `block` of `epoch`, then validate on `count` samples from `start`.

    Attributes:
        draw: Seeds the initial weights and dropout, so that the candidates of one update differ only in configuration.
        metric: The metric that the search optimizes.
        costs: Cost metrics to report; see `measure_costs`.
        group: The weight-sharing group to start from.
    """

    draw: int
    epoch: int
    block: int
    steps: int
    start: int
    count: int
    optimizer: dict[str, Any]
    model: dict[str, Any]
    metric: str | None = None
    costs: tuple[str, ...] = ()
    group: str = ""


def run_candidate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Train and validate a candidate, from the optional input "shared" or from new weights. There are no outputs.

    Metrics: steps, diverged, the costs, and validation_<name>. A non-finite loss, weight or `metric` is not a failure:
    diverged is 1 and there are no validation metrics. If only `metric` is non-finite, on a part of the split, the
    metric undefined is added, because more samples may help.

    Raises:
        OptimizerInvalid, ModelUnsupported, BlockMissing.
    Cost: Building the model, the steps, and the validation passes.
    """
    request = msgspec.convert(params, CandidateParams)
    model, losses = train_candidate(request, inputs, context)
    weights = model.weights()
    metrics = {"steps": float(sum(map(isfinite, losses))), "diverged": 1.0}
    if not (isfinite(sum(losses)) and isfinite(squared_norm(weights[PARAMETERS]))):
        return {}, metrics
    metrics |= measure_costs(request.costs, model.module, context)
    samples = context.span(Split.VALIDATION, request.start, request.count)
    values = validate_weights(model, weights, samples, context.for_work(request.draw), request.metric)
    if not isfinite(values.get(f"validation_{request.metric}", 0.0)):
        return {}, metrics | ({"undefined": 1.0} if request.count < context.samples(Split.VALIDATION) else {})
    return {}, {**values, **metrics, "diverged": 0.0}


def train_candidate(
    request: CandidateParams, inputs: Mapping[str, Tensors], context: Context
) -> tuple[FlatModel, Sequence[float]]:
    """Return the candidate's model after its steps, and their losses."""
    seed = derive_seed(context.seed, "candidate", request.draw)
    sequence = BatchSequence(request.epoch, request.block, request.batch_size, request.steps, request.drop_last)
    model = context.model(request.model)
    model.load(_make_initial_weights(request, inputs, context.with_seed(seed)))
    with seed_rngs(seed, context.device):
        hooks = LoopHooks(model, context, {}, local=False)
        step = TrainingStep(model, request, context, model.optimizer(request.optimizer), hooks)
        step.may_cut &= request.steps >= MIN_CUT_STEPS
        losses = sequence.train(step)
        blocks = islice(sequence.indices(context), BATCH_NORM_BATCHES)
        batches = (load_divisible(context, Split.TRAIN, indices) for indices in blocks)
        recompute_batch_norm(
            model.module, context.task, (part for one in batches for part in iter_passes(context, one))
        )
    return model, losses


def _make_initial_weights(request: CandidateParams, inputs: Mapping[str, Tensors], seeded: Context) -> Tensors:
    """Return the initial weights. Buffers are not shared, because statistics are specific to an architecture."""
    model, weights = seeded.model(request.model), seeded.make_first_weights(request.model)
    seeded.require_keepable(request.model, weights)
    if "shared" in inputs:
        return {
            **weights,
            PARAMETERS: extract_subnet(
                grow_supernet(get_group_weights(inputs["shared"], request.group), model),
                SubnetMapping.from_model(model),
            ),
        }
    return initialize_weights(request.model, weights, Split.TRAIN, seeded)


def recompute_batch_norm(module: nn.Module, task: Task, batches: Iterable[Any]) -> None:
    """Set each BatchNorm layer's running mean and variance to the average over the batches.

    A running average keeps (1 - momentum)^steps of its initial value, 12% after 20 steps, which would bias an
    evaluation. Call this inside `context.randomness()`.

    Cost: One forward pass per batch.
    """
    norms = [child for child in module.modules() if isinstance(child, _BatchNorm) and child.track_running_stats]
    if not norms:
        return
    momenta = [norm.momentum for norm in norms]
    for norm in norms:
        norm.reset_running_stats()
        norm.momentum = None  # selects a cumulative average
    module.train()
    with torch.no_grad():
        for batch in batches:
            task.loss(module, batch)
    for norm, momentum in zip(norms, momenta, strict=True):
        norm.momentum = momentum
