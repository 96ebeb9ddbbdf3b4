"""Building blocks of gang operations: a training step, an evaluation and output allocation."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.distributed import TRAINER
from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.distributed_model import GangModel
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.errors import Interrupted
from ripieno.trainers.operations.evaluate import collect_metrics
from ripieno.trainers.operations.operation_interface import Json
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_raw_loss
from ripieno.trainers.tasks.metric_accumulation import MetricState
from ripieno.trainers.tensors.deterministic_sums import squared_norm
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.backward import BackwardOptions
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS


def parse_training(params: Mapping[str, Json]) -> TrainerSettings:
    return msgspec.convert(params[TRAINER], TrainerSettings)


def allocate_result(model: GangModel, like: Tensors, context: Context, ranks: Ranks) -> Tensors:
    """Allocate a result and fill in everything but the parameters, using the model's current buffers.

    Raises ModelUnsupported; see `Lockstep`.
    """
    model.require_lockstep()
    templates = {**like, **dict(model.buffers())}
    buffers = context.room(templates)
    if ranks.rank == 0:
        for name in templates.keys() - {PARAMETERS}:
            buffers[name].copy_(templates[name])
    return buffers


def compute_gang_norm2(value: Tensors, ranks: Ranks) -> float:
    """Return the squared norm of the parameters, once all ranks have written them."""
    if ranks.local:
        return float(ranks.all_reduce_sum(torch.tensor(squared_norm(value[PARAMETERS]), dtype=torch.float64)))
    return float(ranks.broadcast_object(squared_norm(value[PARAMETERS]) if ranks.rank == 0 else None))


def run_gang_step(
    model: GangModel,
    batch: Tensor,
    options: BackwardOptions,
    scale: float,
    context: Context,
    ranks: Ranks,
    abandon: bool = False,
) -> Tensor:
    """Take one optimizer step on the batch's mean loss.

    All ranks run the same number of micro-batches; a rank that runs out uses a dummy sample with zero weight.

    Args:
        scale: The loss scale.
        abandon: If any rank is interrupted, skip the remaining micro-batches and raise Interrupted.
    Returns:
        The weighted loss, its weight, and a value that is positive if any rank was interrupted.
    """
    parts, engine = ranks.split_step(batch, options.micro_batch_size), model.engine
    passes = len(parts)
    normalizer, total = 0.0, torch.zeros(3, dtype=torch.float64)
    for done, part in enumerate(parts, start=1):
        with engine.pass_context():
            counted = part if len(part) else batch[:1]
            samples = context.batch(Split.TRAIN, counted)
            loss, weight = engine.model(partial(compute_raw_loss, context.task, model.module, samples, len(counted)))
        weight = weight if len(part) else 0.0
        interrupted = float(context.interrupted())
        whole = ranks.all_reduce_sum(torch.tensor([loss.detach() * weight if weight else 0.0, weight, interrupted]))
        normalizer = normalizer or float(whole[1])  # one normalizer for all passes keeps the factors near 1
        engine.backward(loss * (weight * ranks.size / normalizer * scale if normalizer else 0.0))
        total += whole
        if abandon and total[2] and done < passes:
            engine.step()  # zeroes the gradient
            raise Interrupted(done, passes)
    engine.step(scale * float(total[1]) / normalizer if normalizer else 1.0)
    return total


def seed_rank(context: Context, ranks: Ranks) -> Any:
    """Return a context that seeds each rank differently. Rank 0 matches a single-process worker."""
    if ranks.rank == 0:
        return context.randomness()
    return seed_rngs(derive_seed(context.seed, f"rank {ranks.rank}", context.work_id), context.device)


def collect_across_ranks(model: GangModel, split: Split, samples: range, context: Context, ranks: Ranks) -> MetricState:
    """Run `collect_metrics` with the samples split among the ranks. Every rank gets the combined result."""
    own, size = ranks.select_samples(torch.tensor(samples)).tolist(), context.evaluation_batch
    collected = collect_metrics(
        model, split, range(own[0], own[-1] + 1) if own else range(0), context, within=model.loss_module
    )
    # dummy passes for the other ranks' collectives
    for _ in range(-(-len(own) // size), -(-ranks.count_largest_share(len(samples)) // size)):
        collect_metrics(model, split, samples[:1], context, within=model.loss_module)
    model.engine.shards.publish()  # reshard, so that `train()` modifies the shards
    model.require_lockstep()
    whole = MetricState.from_parts([part.value() for part in ranks.all_gather_objects(collected)])
    whole.samples = len(samples)
    return whole
