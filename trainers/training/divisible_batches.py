"""Gradients outside a training step, such as a server's or a merge's, on batches that may have to be divided."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ripieno._shared.pass_sizes import TRAINING
from ripieno.trainers.models.recurrent_layers import allow_eval_gradients
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import compute_loss, run_batch_backward
from ripieno.trainers.training.epoch_batches import split_into_micro_batches
from ripieno.trainers.training.pass_weighting import weigh_training_passes
from ripieno.trainers.training.worker_context import Context


@dataclass(frozen=True, slots=True)
class DividedBatch:
    """A batch that does not fit in memory: the samples of its passes, which are loaded one at a time."""

    split: Split
    parts: list[Tensor]


def load_divisible(context: Context, split: Split, indices: Tensor) -> Any:
    """Return `context.batch`, or a `DividedBatch`."""
    parts = split_into_micro_batches(indices, context.division.plan_training(len(indices), None))
    return context.batch(split, indices) if len(parts) == 1 else DividedBatch(split, parts)


def iter_passes(context: Context, batch: Any) -> Iterator[Any]:
    """Yield the loaded parts of a result of `load_divisible`."""
    if isinstance(batch, DividedBatch):
        yield from (context.batch(batch.split, part) for part in batch.parts)
    else:
        yield batch


def run_divisible_backward(context: Context, module: nn.Module, batch: Any) -> float:
    """Give a module without gradients those of the mean loss on a result of `load_divisible`. Return that loss."""

    def forward(indices: Tensor, loaded: Any = None) -> tuple[Tensor, float]:
        loaded = context.batch(batch.split, indices) if loaded is None else loaded
        return compute_loss(context.task, module, loaded, len(indices))

    with context.division.guard_training(module), allow_eval_gradients(module):
        if not isinstance(batch, DividedBatch):
            return run_batch_backward(context.task, module, batch).mean.item()
        weights = None
        if context.division.is_compared(TRAINING):
            fix = "Set the batch_size of the merge method or aggregation rule to {size}, or give the worker more memory"
            weights = weigh_training_passes(context, module, batch.split, torch.cat(batch.parts), forward, fix=fix)
        total = weight_sum = 0.0
        for part in batch.parts:
            loss, weight, *_ = weights.run_loss(partial(forward, part)) if weights else forward(part)
            if weight:
                torch.autograd.backward(loss * weight)
                total, weight_sum = total + loss.item() * weight, weight_sum + weight
    for parameter in module.parameters():
        if parameter.grad is not None:
            parameter.grad.div_(weight_sum)
    return total / weight_sum if weight_sum else 0.0
