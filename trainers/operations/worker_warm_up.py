"""Worker warm-up before the first timed work item: load the data, build the model and run one batch."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import torch
from torch import nn

from ripieno._shared.pass_sizes import TRAINING
from ripieno._shared.run_logging import mute_logging
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.operations.operation_interface import Json, Outputs, ResultSchema
from ripieno.trainers.optimizing.optimizer_construction import make_optimizer
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.flops_and_latency import WORKLOAD_METRICS, count_flops, measure_workload
from ripieno.trainers.training.rebatch_choice import prepare_run_cutter
from ripieno.trainers.training.training_step import BackwardOptions, TrainingStep
from ripieno.trainers.training.vmap_forward_backward import check_vmap, should_vmap
from ripieno.trainers.training.worker_context import Context


class PrepareParams(BackwardOptions, frozen=True, kw_only=True):
    """Parameters of the "prepare" operation.

    Attributes:
        splits: The splits that the worker will read.
        model: The model arguments. None if each work item has its own.
        batch_size: The size of the warm-up batch. 0 skips it.
        optimizer: The optimizer, if the worker takes its own steps.
        same_data: Report fingerprints of the splits, which must match across workers.
        together: The worker trains several clients in one vectorized pass.
    """

    splits: tuple[Split, ...] = ()
    model: dict[str, Any] | None = None
    batch_size: int = 0
    optimizer: dict[str, Any] | None = None
    same_data: bool = False
    together: bool = False


def get_prepare_schema(params: Mapping[str, Json]) -> ResultSchema:
    """Return the result schema of `prepare` for workers that have different data."""
    return ResultSchema({}, frozenset(), frozenset({"train_samples", "rehearsed", "parameters", *WORKLOAD_METRICS}))


def prepare(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Warm up the worker. There are no inputs or outputs, and a repeated call is free.

    The warm-up computes the first batch's gradient on a throwaway model, so that it leaves no module state behind; see
    `Context.lend_new_model`. Its errors are ignored, because the real work raises them again.

    Metrics: <split>_samples, parameters, rehearsed (0 or 1), the splits' fingerprints and those of `measure_workload`.

    Raises:
        ModelUnsupported, OptimizerInvalid, DataInvalid, and the errors of `Task.data` and `Task.model`.
    """
    request = msgspec.convert(params, PrepareParams)
    return {}, context.prepare_once(msgspec.json.encode(request), lambda: _prepare_worker(request, context))


def _prepare_worker(request: PrepareParams, context: Context) -> Mapping[str, float]:
    metrics = {f"{split}_samples": float(context.samples(split)) for split in request.splits}
    for split in request.splits if request.same_data else ():
        metrics |= context.fingerprint_split(split)
    if request.optimizer is not None and request.optimizer["name"] != CONFIGURED:
        make_optimizer(request.optimizer, [nn.Parameter(torch.zeros(1))])
    if request.model is None:
        return metrics
    if request.batch_size and metrics.get("train_samples"):
        context.cuts.latest = prepare_run_cutter(context)  # its model is freed before the next is built
        metrics["rehearsed"] = 0.0
        with suppress(Exception), mute_logging():  # the user's code may raise anything
            metrics |= context.division.repeat(partial(_warm_up, request, request.model, context))
            if context.division.is_compared(TRAINING):  # that counted the operations of the comparison too
                metrics |= context.division.repeat(partial(_warm_up, request, request.model, context))
            metrics["rehearsed"] = 1.0
    return {**metrics, "parameters": float(context.outline(request.model).layout.parameters)}


def _warm_up(request: PrepareParams, arguments: Mapping[str, Any], context: Context) -> Mapping[str, float]:
    block = get_block(context.order(0), 0, request.batch_size)
    with context.lend_new_model(arguments) as model, context.randomness():
        model.module.train()
        operations = count_flops(
            lambda: TrainingStep(model, request, context, interruptible=True).compute_gradient(block), context.device
        )
        if request.together and should_vmap(model, context):
            check_vmap(context, model, Split.TRAIN, block)
        return measure_workload(block, operations, context)
