"""The choice between new and plain micro-batches under `train.rebatch`.

It uses the first epoch's batches and a newly built model, so a worker that starts later chooses the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from math import prod
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from ripieno._shared.pass_planning.pass_estimation import Collation, Padding, infer_collation
from ripieno._shared.run_logging.scope import mute_logging
from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.model_execution_options import RebatchOptions
from ripieno.trainers.models.sharded_model_metadata import build_on_disk
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_loss
from ripieno.trainers.training.batch_cutting import BatchCutter, Parts, split_plainly
from ripieno.trainers.training.batch_inspection import (
    LEFT_PADDING,
    find_batch_dependence,
    has_label_after_padding,
    list_shapes,
)
from ripieno.trainers.training.division_comparison import LOSS, Means, compare_means
from ripieno.trainers.training.epoch_batches import count_blocks

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

SAMPLED_BATCHES = 32
PROBED_SAMPLES = 16
COMPARISONS = 3
MAX_SHARDED_GRADIENT = 300_000_000  # elements. A larger one may not fit in one process.


class _Obstacle(Exception):
    """The reason to keep the plain batches."""


def choose_cutter(context: Context, options: RebatchOptions) -> BatchCutter | None:
    """Return the cutter, or None for plain batches, and log the choice. In a gang, rank 0 chooses.

    Raises:
        CostsInvalid, OrderInvalid.
    Cost: Builds one model, and runs up to 12 passes of at most three samples.
    """
    ranks = context.ranks
    with seed_shared_rngs(context.seed, context.device), mute_logging():
        costs = context.sample_costs()
        collation = None if ranks and ranks.rank else _choose_collation(context, options, costs)
    if ranks:
        collation = ranks.broadcast_object(collation)
    return None if costs is None or collation is None else BatchCutter(costs, collation)


def _choose_collation(context: Context, options: RebatchOptions, costs: Tensor | None) -> Collation | None:
    count = min(SAMPLED_BATCHES, count_blocks(context.samples(Split.TRAIN), options.batch_size))
    blocks = [context.block(0, number, options.batch_size, False) for number in range(count)]
    plain = [split_plainly(block, options.micro_batch_size, context.ranks) for block in blocks]
    try:
        if costs is None:
            raise _Obstacle("Task.sample_costs returns None")
        cutter = BatchCutter(costs, _probe_collation(context, costs, torch.cat(blocks)))
        _check_loss(context, options, _choose_triples(cutter, _list_passes(plain)))
    except MemoryError, OSError, torch.OutOfMemoryError, torch.AcceleratorError:
        raise  # a fault of this machine must not change the batches
    except Exception as error:  # if the plain batches cause it too, the first step raises it
        why = error if isinstance(error, _Obstacle) else f"its check raised {type(error).__name__}: {error}"
        Warn.SLOWER.log("warning: train.rebatch keeps the plain batches, because %s.", why)
        return None
    Warn.SLOWER.log("train.rebatch forms micro-batches by length. %s", _describe_gain(cutter, plain))
    return cutter.collation


def _list_passes(batches: Sequence[Parts]) -> list[Tensor]:
    return [part for parts in batches for own in parts for part in own]


def _probe_collation(context: Context, costs: Tensor, samples: Tensor) -> Collation:
    """Collate samples of all lengths. The data's longest shows whether the task truncates."""
    ordered = samples[costs[samples].argsort(stable=True)].tolist()
    probed = [*ordered[:: max(1, len(ordered) // PROBED_SAMPLES)], int(costs.argmax())]

    def measure(*indices: int) -> tuple[int, int]:
        shapes = list(list_shapes(context.to(CPU).batch(Split.TRAIN, torch.tensor(indices))))
        return sum(map(prod, shapes)), max((size for shape in shapes for size in shape), default=0)

    sizes, widths = zip(*map(measure, probed), strict=True)
    pair_size, _ = measure(probed[sizes.index(min(sizes))], probed[sizes.index(max(sizes))])
    collation = infer_collation(costs[probed].tolist(), sizes, pair_size, max(widths))
    if collation.padding is Padding.FIXED:
        raise _Obstacle("all samples have the same cost, or Task.collate gives them the same size")
    if collation.padding is Padding.NONE and not collation.is_known:
        raise _Obstacle("Task.collate does not pad, and Task.sample_costs does not tell a batch's size")
    return collation


def _choose_triples(cutter: BatchCutter, passes: Sequence[Tensor]) -> list[Tensor]:
    """Return triples of one long and two shorter samples. If possible, each fits in the largest plain pass."""
    samples = torch.cat([*passes, cutter.costs.argmax()[None]])
    by_length = dict(zip(cutter.measure(samples), samples.tolist(), strict=True))
    lengths = sorted(by_length)
    limit = max(max(map(cutter.count_tokens, passes)) / 3, *lengths[:3])
    fitting = torch.tensor([by_length[length] for length in lengths if length <= limit])
    last = len(fitting) - 1
    numbers = range(min(COMPARISONS, len(fitting) // 2))
    return [fitting[[last - number, number * last // 8, 1 + number * last // 8]] for number in numbers]


def _check_loss(context: Context, options: RebatchOptions, triples: Sequence[Tensor]) -> None:
    context = replace(context, task=copy(context.task))  # a task may keep the model that it has built
    if context.task._compute.shards_weights:
        context = context.to(CPU)
        module = build_on_disk(context.task, options.model, context.seed)
    else:
        module = context.new_model(options.model).module
    module.train()
    if why := find_batch_dependence(module):
        raise _Obstacle(why)
    conclusive = [_compare_division(context, module, triple) for triple in triples]
    if not any(conclusive):
        raise _Obstacle("the checked samples do not show whether Task.loss depends on the division")


def _compare_division(context: Context, module: nn.Module, samples: Tensor) -> bool:
    """Raise _Obstacle if a batch differs from its two parts. Return whether a difference would have shown."""
    divisions = [samples, samples[:1], samples[1:]]

    def compute(numbered: tuple[int, Any]) -> Means:
        number, batch = numbered
        return {LOSS: compute_loss(context.task, module, batch, len(divisions[number]))}

    trained = sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
    has_gradients = trained <= MAX_SHARDED_GRADIENT or not context.task._compute.shards_weights
    batches = list(enumerate(context.batch(Split.TRAIN, part) for part in divisions))
    if any(has_label_after_padding(batch) for _, batch in batches):
        raise _Obstacle(LEFT_PADDING)
    options: dict[str, Any] = {"has_gradients": has_gradients, "owners": [context.task], "fixes_noise": False}
    outcomes = compare_means(module, compute, batches, **options)[LOSS]
    if outcomes.obstacle:
        raise _Obstacle(outcomes.obstacle)
    parts = [part.weight for part in outcomes.parts]
    if not all(parts) and outcomes.whole.weight == sum(parts):
        return False
    if not outcomes.fits(None):
        raise _Obstacle(
            "Task.loss of a batch is not the weighted mean of its parts' losses, as with in-batch negatives, unmasked "
            "padding or random transforms. For a mean over tokens, return Weighted(loss, tokens)"
        )
    return outcomes.is_conclusive


def _describe_gain(cutter: BatchCutter, plain: Sequence[Parts]) -> str:
    before = _list_passes(plain)
    after = _list_passes(list(map(cutter.cut, plain)))
    tokens = sum(cutter.measure(torch.cat(before)))
    padding = [1 - tokens / sum(map(cutter.count_tokens, passes)) if tokens else 0.0 for passes in (before, after)]
    gain = (
        f"In the first {len(plain)} batches, padding goes from {padding[0]:.0%} to {padding[1]:.0%} of the tokens, "
        f"and the passes from {len(before):,} to {len(after):,}."
    )
    if cutter.collation.is_known:
        return gain
    return f"{gain} Task.sample_costs does not tell a batch's size, so this is a guess, and no pass gets more samples."
