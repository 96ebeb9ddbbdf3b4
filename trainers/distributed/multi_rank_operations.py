"""Gang versions of the worker operations.

All ranks call the same function with the same arguments, and rank 0's result is used. Outputs are in shared memory:
`Context.room` returns the same tensors on every rank.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

import msgspec
import torch

from ripieno._shared.pass_sizes import TRAINING
from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.distributed.backend_config import UNSHARDED_HINT, TrainerSettings
from ripieno.trainers.distributed.distributed_model import Gang, GangModel
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.rank_local_parameters import can_shard, list_cuts
from ripieno.trainers.distributed.rank_optimizer_construction import GRADIENT
from ripieno.trainers.distributed.train_and_eval_steps import (
    allocate_result,
    collect_across_ranks,
    compute_gang_norm2,
    make_gang_step,
    parse_training,
)
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.gradient_compression import make_codec
from ripieno.trainers.hooks.step_hooks import LoopHooks, strip_memory
from ripieno.trainers.operations.all_reduce_replica import CUTS
from ripieno.trainers.operations.batch_gradient import (
    GradientParams,
    make_metrics,
    require_finite,
)
from ripieno.trainers.operations.evaluate import EvaluateParams, compute_validation_metrics, make_evaluation_result
from ripieno.trainers.operations.federate.client_state import enter_client
from ripieno.trainers.operations.federate.local_client_training import (
    LocalUpdateParams,
    check_client_metrics,
    make_client_loader,
    train_client,
)
from ripieno.trainers.operations.local_sgd_steps import LocalStepsParams, take_local_steps
from ripieno.trainers.operations.model_update_compression import COMPRESSION, compress_output
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.operations.search.trial_training import (
    TrialParams,
    compute_segment_metrics,
    make_initial_weights,
    train_segment,
)
from ripieno.trainers.operations.worker_warm_up import PrepareParams
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.device_transfer import read_scalars
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.flops_and_latency import count_flops, measure_workload
from ripieno.trainers.training.rebatch_choice import prepare_run_cutter
from ripieno.trainers.training.training_loop_options import StepOptions, encode_options
from ripieno.trainers.training.training_step import (
    Batch,
)
from ripieno.trainers.training.worker_context import Context, allocate_private
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_counters, select_mutable
from ripieno.trainers.weights.worker_local_tensor_placeholder import split_local_inputs

GangOperation: TypeAlias = Callable[[Mapping[str, Tensors], Mapping[str, Json], Context, Gang], Outputs]

IN_PLACE = "in_place"
"""The parameter of "local_steps" that leaves the optimizer's state in the backend, instead of in "inner"."""


def run_local_update(
    inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang
) -> Outputs:
    """Run the "local_update" operation with each batch split among the ranks.

    Control variates and DP-SGD are not supported.

    Raises:
        ClientDiverged, ClientTooSmall, WeightsMismatch.
    Exact: equals one process up to summation order.
    """
    request, ranks, weights = msgspec.convert(params, LocalUpdateParams), gang.ranks, inputs["weights"]
    assert not request.control, "control variates need a single-process worker"
    assert request.privacy is None, "DP-SGD needs a single-process worker"
    training = msgspec.structs.replace(parse_training(params), optimizer=request.optimizer)
    data = make_client_loader(request, context)
    model = gang.model(request.model, training, context, weights)
    model.load(weights)
    model.engine.shards.read_optimizer_state({})
    step = make_gang_step(model, request, data.context, ranks, proximal=request.proximal)
    with enter_client(request.client, request.round, model, weights):
        trained = train_client(step, request, data)
    update = allocate_result(model, select_mutable(weights), context, ranks)
    model.engine.shards.write(update[PARAMETERS])
    ranks.barrier()
    norm2 = ranks.broadcast_object(
        squared_distance(update[PARAMETERS], weights[PARAMETERS]) if ranks.rank == 0 else None
    )
    return {"update": update}, check_client_metrics(request, trained, data, norm2)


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
    seeded = request.seed_context(context)
    weights = inputs["weights"] if "weights" in inputs else _initialize_weights(request, context, ranks)
    model = gang.model(request.model, training, context, weights)
    model.load(weights)
    shards, state = model.engine.shards, inputs.get("optimizer", {})
    shards.read_optimizer_state(strip_memory(state))
    hooks = LoopHooks(model, seeded, state, local=False)
    step = make_gang_step(model, request, seeded, ranks, hooks=hooks)
    seen = train_segment(step, request, state)
    value = allocate_result(model, weights, context, ranks)
    shards.write(value[PARAMETERS])
    ranks.barrier()

    def validate(count: int) -> Mapping[str, float]:
        collected = collect_across_ranks(model, Split.VALIDATION, range(count), seeded, ranks)
        return compute_validation_metrics(collected, seeded, request.metric)

    sizes = {name: float(value[PARAMETERS].numel()) for name in request.costs}  # gangs support no other cost
    metrics = sizes | compute_segment_metrics(
        request, seen, compute_gang_norm2(value, ranks), validate, seeded.samples(Split.VALIDATION)
    )
    if metrics["diverged"] or "beaten" in metrics:
        return {}, metrics
    stored = {} if request.last else {"optimizer": _write_state(model, step.export_state(), context, ranks)}
    return {"weights": value, **stored}, metrics | read_scalars(hooks.metrics)


def _write_state(model: GangModel, memory: Tensors, context: Context, ranks: Ranks) -> Tensors:
    """Return an output with the optimizer's state and the step's `memory`, which is the same in all ranks."""
    state = context.room({**model.engine.shards.describe_optimizer_state(), **memory})
    model.engine.shards.write_optimizer_state(strip_memory(state))
    for name in memory if ranks.rank == 0 else ():
        state[name].copy_(memory[name])
    ranks.barrier()
    return state


def _initialize_weights(request: TrialParams, context: Context, ranks: Ranks) -> Tensors:
    """Initialize weights on rank 0 and share them with the other ranks."""
    initial = make_initial_weights(request, replace(context, device=CPU)) if ranks.rank == 0 else {}
    buffers = context.room(initial)
    for name, tensor in initial.items():
        buffers[name].copy_(tensor)
    ranks.barrier()
    return ranks.broadcast_tensors(buffers)


def compute_gradient(
    inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang
) -> Outputs:
    """Run the "gradient" operation with the batch split among the ranks. Unused parameters get zero gradients.

    Raises:
        NonFinite, BlockMissing, WeightsMismatch.
    Exact: equals one process up to summation order.
    """
    request, training = msgspec.convert(params, GradientParams), parse_training(params)
    ranks = gang.ranks
    model = gang.model(request.model, training, context, inputs["weights"])
    model.load(inputs["weights"])
    step = make_gang_step(model, request, context, ranks, interruptible=ranks.local)
    (result,) = step.run([Batch(request.indices(context), seed_id=request.get_rng_context(context).work_id)])
    if ranks.local:
        model.engine.free_weights()
    value = allocate_result(model, select_mutable(inputs["weights"]), context, ranks)
    model.engine.shards.write_optimizer_state({GRADIENT: value[PARAMETERS]})
    model.engine.shards.optimizer.state.clear()
    ranks.barrier()
    metrics = make_metrics(step, result, compute_gang_norm2(value, ranks))
    require_finite(metrics, request.epoch, request.block)
    return {"gradient": value}, metrics


def run_local_steps(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang) -> Outputs:
    """Run the "local_steps" operation with each batch split among the ranks. At least one step is taken.

    The output "inner" holds per-element optimizer state as flat [P] vectors.

    Raises:
        NonFinite, BlockMissing, WeightsMismatch, ScheduleInvalid.
    Exact: equals one process up to summation order.
    """
    request, training = msgspec.convert(params, LocalStepsParams), parse_training(params)
    ranks, weights = gang.ranks, _get_start_weights(inputs, context, gang.ranks)
    model = gang.model(request.model, training, context, inputs["weights"])
    shards, state = model.engine.shards, inputs.get("inner", {})
    model.load(weights)
    if IN_PLACE not in params:
        shards.read_optimizer_state(strip_memory(state))
    step = make_gang_step(model, request, context, ranks, hooks=LoopHooks(model, context, state, local=True))
    (metrics, _), memory = take_local_steps(step, request), step.export_state()
    delta = allocate_result(model, select_mutable(weights), context, ranks)
    shards.write(delta[PARAMETERS])
    ranks.barrier()
    now, before = ranks.slice_shared_vector(delta[PARAMETERS]), ranks.slice_shared_vector(weights[PARAMETERS])
    torch.sub(before, now, out=now)
    ranks.barrier()
    metrics["norm2"] = compute_gang_norm2(delta, ranks)
    require_finite(metrics, *request.blocks[0][:2])
    if ranks.local:
        model.engine.free_weights()
        context = replace(context, room=allocate_private)  # the device holds the state only once
    inner = memory if IN_PLACE in params else _write_state(model, memory, context, ranks)
    return {"gradient": delta, "inner": inner}, metrics


def evaluate(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang) -> Outputs:
    """Run the "evaluate" operation with the samples split among the ranks."""
    request, training = msgspec.convert(params, EvaluateParams), parse_training(params)
    model = gang.model(request.model, training, context, inputs["weights"])
    model.load(inputs["weights"])
    samples = context.span(request.split, request.start, request.count)
    return make_evaluation_result(
        collect_across_ranks(model, request.split, samples, context, gang.ranks), request, context
    )


def prepare(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context, gang: Gang) -> Outputs:
    """Run the "prepare" operation with one trial step. Exceptions from user code propagate."""
    request, training = msgspec.convert(params, PrepareParams), parse_training(params)
    metrics = {f"{split_}_samples": float(context.samples(split_)) for split_ in request.splits}
    for split_ in request.splits if request.same_data else ():
        metrics |= context.fingerprint_split(split_)
    assert request.model is not None, "a gang has one model"
    context.cuts.latest = prepare_run_cutter(context)  # its model is freed before the next is built
    model = gang.model(request.model, training, context, {})
    model.engine.allocate_weights()
    model.engine.model.train()
    ranks, block = gang.ranks, get_block(context.order(0), 0, request.batch_size)
    step = make_gang_step(model, request, context, ranks)
    with step.seed_rngs(context.work_id), _explain_sharding_errors(training):
        if context.division.is_compared(TRAINING):  # the comparison's operations must not be counted
            list(step.run([Batch(block)]))
        flops = count_flops(lambda: list(step.run([Batch(block)])), context.device)
        metrics |= measure_workload(
            block, float(ranks.all_reduce_sum(torch.tensor([flops]))), context, devices=ranks.size
        )
        if training.shards_weights:  # the dry run cannot build a large one
            step.require_stateless_loss(block)
    model.engine.shards.optimizer.state.clear()
    model.require_lockstep()
    return {}, {**metrics, "rehearsed": 1.0, "parameters": float(model.layout.parameters)}


def add_compression(kind: GangOperation) -> GangOperation:
    """Wrap an operation so that rank 0 compresses its "gradient" output if requested; see `kinds.sending`."""

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Any], context: Context, gang: Gang) -> Outputs:
        inputs, missing = split_local_inputs(inputs)
        outputs, metrics = kind(inputs, params, context, gang)
        if COMPRESSION in params and gang.ranks.rank == 0:
            model = partial(gang.model, params["model"], parse_training(params), context, inputs["weights"])
            codec = make_codec(params[COMPRESSION]).fitted(lambda: model().layout.shapes)
            outputs, metrics = compress_output((outputs, metrics), "gradient", inputs, codec, allocate_private)
        if "resident" in params and not gang.ranks.local:  # a replay needs the shard boundaries
            built = gang.model(params["model"], parse_training(params), context, inputs["weights"])
            if can_shard(built, params["resident"]["optimizer"], gang.ranks):
                outputs = {**outputs, "gradient": {**outputs["gradient"], CUTS: list_cuts(built, gang.ranks)}}
        return outputs, {**metrics, **missing}

    return run


GANG_OPERATIONS: Mapping[str, GangOperation] = {
    "evaluate": evaluate,
    "gradient": add_compression(compute_gradient),
    "local_steps": add_compression(run_local_steps),
    "local_update": run_local_update,
    "prepare": prepare,
    "trial": run_trial,
}
"""Gang operations, by name."""


@contextmanager
def _explain_sharding_errors(training: TrainerSettings) -> Iterator[None]:
    """Explain errors caused by sharding, in a step that already succeeded in a single process."""
    try:
        yield
    except (RuntimeError, AttributeError) as error:
        if isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError) or not training.shards_weights:
            raise
        raise ModelUnsupported(
            f"with {training}, a training step raised {type(error).__name__}: {error}. Sharded parameters are gathered "
            "only during their module's forward pass. Check for uses outside that pass, and for gradients computed "
            f"inside the loss. {UNSHARDED_HINT}"
        ) from error


def _get_start_weights(inputs: Mapping[str, Tensors], context: Context, ranks: Ranks) -> Tensors:
    """Return the starting weights of the local steps, in shared memory."""
    weights, own = inputs["weights"], inputs.get("own")
    if own is None:
        return weights
    flat = context.room({PARAMETERS: weights[PARAMETERS]})
    torch.sub(
        *(ranks.slice_shared_vector(value[PARAMETERS]) for value in (weights, own)),
        out=ranks.slice_shared_vector(flat[PARAMETERS]),
    )
    ranks.barrier()
    return {**weights, **select_counters(own), **flat}
