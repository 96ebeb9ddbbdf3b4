"""Division of an epoch into blocks. A block is the batch of one gradient work item."""

from __future__ import annotations

from functools import lru_cache
from math import ceil

import torch
from torch import Tensor

from ripieno.trainers.errors import BlockMissing
from ripieno.trainers.rng_seeding import derive_seed


def count_blocks(samples: int, batch_size: int) -> int:
    """Return the number of blocks in an epoch.

    The last block may be smaller. A single leftover sample joins the previous block, because BatchNorm cannot train on
    one.
    """
    return max(1, ceil((samples - 1) / batch_size)) if batch_size > 1 else samples


def count_kept_samples(samples: int, batch_size: int, drop_last: bool) -> int:
    """Return the samples used per epoch. `drop_last` drops an incomplete last batch, unless it is the only one."""
    return samples // batch_size * batch_size or samples if drop_last else samples


def truncate_order(order: Tensor, batch_size: int, drop_last: bool) -> Tensor:
    """Truncate an epoch's order to `count_kept_samples`."""
    return order[: count_kept_samples(len(order), batch_size, drop_last)]


@lru_cache(maxsize=2)  # two epochs can be in flight at an epoch boundary
def make_permutation(samples: int, seed: int, epoch: int) -> Tensor:
    """Return the read-only default order of an epoch: a permutation, int64 [samples], seeded by (seed, epoch).

    Cost: 10 ns per sample. The last two results are cached.
    """
    generator = torch.Generator().manual_seed(derive_seed(seed, "epoch", epoch))
    return torch.randperm(samples, generator=generator)


def get_block(order: Tensor, block: int, batch_size: int) -> Tensor:
    """Return the sample indices of one block. The blocks of an epoch, concatenated, equal `order`.

    Raises:
        BlockMissing: The epoch has no such block.
    """
    blocks = count_blocks(len(order), batch_size)
    if not block < blocks:
        raise BlockMissing(block, batch_size, len(order))
    return order[block * batch_size : (block + 1) * batch_size if block + 1 < blocks else len(order)]


def split_into_batches(indices: Tensor, batch_size: int) -> list[Tensor]:
    """Split one or more indices into batches by the rule of `count_blocks`."""
    full_blocks = count_blocks(len(indices), batch_size) - 1
    return list(indices.split([*[batch_size] * full_blocks, len(indices) - full_blocks * batch_size]))


def split_into_micro_batches(indices: Tensor, micro_batch_size: int | None) -> list[Tensor]:
    """Split a step's indices for gradient accumulation. None keeps them whole."""
    return split_into_batches(indices, micro_batch_size) if micro_batch_size else [indices]
