"""Helpers of the merge operations: calibration samples and BatchNorm re-estimation."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec
from torch import Tensor

from ripieno.trainers.data.client_partition import Natural
from ripieno.trainers.hooks.sparsity_masks import mask_merge
from ripieno.trainers.merging.source_model_interface import InMemory
from ripieno.trainers.models.batch_norm_statistics import find_batch_norms, update_batch_norm
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.divisible_batches import iter_passes, load_divisible
from ripieno.trainers.training.epoch_batches import get_block
from ripieno.trainers.training.worker_context import Context

BATCHES, BATCH_SIZE = 50, 128
"""Number and size of the training batches for re-estimating BatchNorm statistics."""


class DataMergeParams(msgspec.Struct, frozen=True):
    """Parameters of a data-dependent merge: the number of sources, non-default options, and the model arguments."""

    sources: int
    options: dict[str, Any]
    model: dict[str, Any]


def select_calibration_samples(context: Context, sources: int, samples: int, data: str) -> Sequence[Tensor]:
    """Return up to `samples` training indices per source: the same for "all", or each source's "own".

    Raises:
        ClientIdsMissing: The dataset has no owners, or not one per source.
    """
    if data == "all":
        return [context.order(0)[:samples]] * sources
    clients = context.clients(Natural(sources))
    seeds = (derive_seed(context.seed, "source", number) for number in range(sources))
    return [context.shuffled(Split.TRAIN, clients[number], seed)[:samples] for number, seed in enumerate(seeds)]


def finalize_merge(
    model: FlatModel,
    merged: Mapping[str, Tensor],
    sources: Sequence[InMemory],
    context: Context,
    unchanged: Collection[str] = (),
) -> Tensors:
    """Convert merged tensors to a weights value, with the sources' masks and re-estimated BatchNorm statistics."""
    states = [source.tensors for source in sources]
    weights = mask_merge(model.layout, model.layout.flatten_state(merged, unchanged), states, context.task)
    if not find_batch_norms(model.module) or not context.samples(Split.TRAIN):
        return weights
    model.load(weights)
    # skip a shorter last batch, which would get the same weight
    full_batches = max(1, context.samples(Split.TRAIN) // BATCH_SIZE)
    blocks = range(min(BATCHES, full_batches))
    indices = (get_block(context.order(0), block, BATCH_SIZE) for block in blocks)
    passes = (part for block in indices for part in iter_passes(context, load_divisible(context, Split.TRAIN, block)))
    with context.randomness(), context.division.guard_training(model.module):
        update_batch_norm(model.module, context.task, passes)
    return {**weights, **{name: buffer.clone() for name, buffer in model.buffers()}}
