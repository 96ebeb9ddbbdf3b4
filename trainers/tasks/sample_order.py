"""Custom sample order of a training epoch, from `Task.order`."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from ripieno.trainers.errors import OrderInvalid
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.metrics import INTEGER_DTYPES
from ripieno.trainers.tasks.task_base_class import Task

CPU = torch.device("cpu")


def overrides_order(task: Task) -> bool:
    return task._has_custom_order


def has_custom_order(task: Task, dataset: Dataset[Any]) -> bool:
    """Return whether the task or the dataset defines the order of an epoch."""
    return overrides_order(task) or task._keeps_order or hasattr(dataset, "shuffled")


def compute_custom_order(task: Task, dataset: Dataset[Any], samples: Tensor, seed: int) -> Tensor:
    """Call `Task.order` on indices (int64 [N], N >= 1) with seeded RNGs, and validate the result.

    Raises:
        OrderInvalid: The result has another length or contains other indices.
    Cost: 20 ns of overhead per sample.
    """
    with seed_rngs(seed, CPU):
        order = torch.as_tensor(task.order(dataset, samples.clone()))
    if order.dim() != 1 or order.dtype not in INTEGER_DTYPES or len(order) != len(samples):
        description = f"{str(order.dtype).removeprefix('torch.')} {list(order.shape)}"
        raise OrderInvalid(
            f"{description} for {len(samples):,} samples; return one index per sample (repeats are allowed)"
        )
    given = torch.zeros(int(samples.max()) + 1, dtype=torch.bool).index_fill_(0, samples, True)
    known = (order >= 0) & (order < len(given)) & given[order.clamp(0, len(given) - 1)]
    if not bool(known.all()):
        unknown = int(order[~known][0])
        raise OrderInvalid(
            f"index {unknown:,}, which is not in `samples`. Return elements of `samples`, not positions in it, as in "
            "`samples[permutation]`"
        )
    return order.long()
