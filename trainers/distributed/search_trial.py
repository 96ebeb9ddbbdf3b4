"""The gang version of a trial segment."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import isfinite

import msgspec

from ripieno.trainers.data.batches import CPU
from ripieno.trainers.distributed.distributed_model import Gang, GangModel
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.train_and_eval_steps import (
    allocate_result,
    collect_across_ranks,
    compute_gang_norm2,
    parse_training,
    run_gang_step,
    seed_rank,
)
from ripieno.trainers.operations.evaluate import compute_validation_metrics
from ripieno.trainers.operations.operation_type import Json, Outputs
from ripieno.trainers.operations.search.trial import (
    SegmentTotals,
    TrialParams,
    compute_segment_metrics,
    iter_segment_steps,
    make_initial_weights,
)
from ripieno.trainers.randomness import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.backward import BackwardOptions
from ripieno.trainers.training.options import StepOptions, encode_options
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_layout import PARAMETERS


def run_trial(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang) -> Outputs:
    """Run the "trial" operation with each batch split among the ranks.

    The output "optimizer" holds per-element state as flat [P] vectors. Running out of memory ends the ranks, and the
    worker reports it.

    Raises:
        WeightsMismatch, OptimizerInvalid, ModelUnsupported, BlockMissing.
    Exact: equals one process up to summation order.
    """
    request, ranks = msgspec.convert(params, TrialParams), gang.ranks
    training = msgspec.structs.replace(
        parse_training(params), optimizer=request.optimizer, **encode_options(request, StepOptions)
    )
    own = context.with_seed(derive_seed(context.seed, "trial", request.number))
    weights = inputs["weights"] if "weights" in inputs else _initialize_weights(request, context, ranks)
    model = gang.model(request.model, training, context, weights)
    model.load(weights)
    shards = model.engine.shards
    shards.read_optimizer_state(inputs.get("optimizer", {}))
    seen = _train_segment(request, model, own, ranks)
    value = allocate_result(model, weights, context, ranks)
    shards.write(value[PARAMETERS])
    ranks.barrier()

    def validate(count: int) -> Mapping[str, float]:
        collected = collect_across_ranks(model, Split.VALIDATION, range(count), own, ranks)
        return compute_validation_metrics(collected, own, request.metric)

    sizes = {name: float(value[PARAMETERS].numel()) for name in request.costs}  # gangs support no other cost
    metrics = sizes | compute_segment_metrics(
        request, seen, compute_gang_norm2(value, ranks), validate, own.samples(Split.VALIDATION)
    )
    if metrics["diverged"] or "beaten" in metrics:
        return {}, metrics
    if request.last:
        return {"weights": value}, metrics
    memory = context.room(shards.describe_optimizer_state())
    shards.write_optimizer_state(memory)
    ranks.barrier()
    return {"weights": value, "optimizer": memory}, metrics


def _train_segment(request: TrialParams, model: GangModel, own: Context, ranks: Ranks) -> SegmentTotals:
    """Train the segment, stopping at the first non-finite loss."""
    samples, weight, lost = 0, 0.0, 0.0
    for number, batch in iter_segment_steps(request, own, model.engine.shards.optimizer):
        with seed_rank(own.for_work(number), ranks):
            of_batch, weighs, _ = run_gang_step(model, batch, BackwardOptions(), 1.0, own, ranks).tolist()
        samples, weight, lost = samples + len(batch), weight + weighs, lost + of_batch
        if not isfinite(lost):
            break
    return SegmentTotals(samples, weight, lost)


def _initialize_weights(request: TrialParams, context: Context, ranks: Ranks) -> Tensors:
    """Initialize weights on rank 0 and share them with the other ranks."""
    initial = make_initial_weights(request, replace(context, device=CPU)) if ranks.rank == 0 else {}
    buffers = context.room(initial)
    for name, tensor in initial.items():
        buffers[name].copy_(tensor)
    ranks.barrier()
    return ranks.broadcast_tensors(buffers)
