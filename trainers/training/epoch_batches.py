"""Division of an epoch into blocks. A block is the batch of one gradient work item."""

from __future__ import annotations

from functools import lru_cache
from math import ceil, isqrt

import numpy as np
import torch
from torch import Tensor

from ripieno.trainers.errors import BlockMissing
from ripieno.trainers.rng_seeding import derive_seed

MAX_STORED_ORDER = 1 << 20
"""Up to this many samples, an epoch's order is an array: 8 MB, shuffled in 10 ms."""

FEISTEL_ROUNDS = 8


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


class KeyedPermutation:
    """A seeded order of `samples` indices that takes no memory. Indexing it computes those indices, as int64.

    Source: Black and Rogaway 2002, Ciphers with arbitrary finite domains: a Feistel network with cycle walking.
    """

    def __init__(self, samples: int, seed: int) -> None:
        self._samples, self._side = samples, np.uint64(isqrt(samples - 1) + 1)
        self._keys = [np.uint64(derive_seed(seed, "shuffle", number)) for number in range(FEISTEL_ROUNDS)]

    def __len__(self) -> int:
        return self._samples

    def __getitem__(self, positions: slice | Tensor) -> Tensor:
        chosen = np.arange(*positions.indices(self._samples)) if isinstance(positions, slice) else positions.numpy()
        indices = chosen.astype(np.uint64)
        pending = np.ones(len(indices), dtype=bool)
        while pending.any():  # the network permutes side² numbers, of which a few are too large
            left, right = np.divmod(indices[pending], self._side)
            for key in self._keys:
                mixed = (right + key) * np.uint64(0x9E3779B97F4A7C15)
                mixed = (mixed ^ (mixed >> np.uint64(32))) * np.uint64(0xBF58476D1CE4E5B9)
                left, right = right, (left + (mixed >> np.uint64(16))) % self._side
            indices[pending] = left * self._side + right
            pending = indices >= self._samples
        return torch.from_numpy(indices.astype(np.int64))


def get_block(order: Tensor | KeyedPermutation, block: int, batch_size: int, drop_last: bool = False) -> Tensor:
    """Return the sample indices of one block. The blocks of an epoch, concatenated, equal `order`.

    Raises:
        BlockMissing: The epoch has no such block.
    """
    samples = count_kept_samples(len(order), batch_size, drop_last)
    blocks = count_blocks(samples, batch_size)
    if not block < blocks:
        raise BlockMissing(block, batch_size, samples)
    return order[block * batch_size : (block + 1) * batch_size if block + 1 < blocks else samples]


def split_into_batches(indices: Tensor, batch_size: int) -> list[Tensor]:
    """Split one or more indices into batches by the rule of `count_blocks`."""
    full_blocks = count_blocks(len(indices), batch_size) - 1
    return list(indices.split([*[batch_size] * full_blocks, len(indices) - full_blocks * batch_size]))


def split_into_micro_batches(indices: Tensor, micro_batch_size: int | None) -> list[Tensor]:
    """Split a step's indices for gradient accumulation. None keeps them whole."""
    return split_into_batches(indices, micro_batch_size) if micro_batch_size else [indices]
