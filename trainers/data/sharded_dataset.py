"""A dataset made of shards, such as files or streams, of which a process holds two at a time."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from time import perf_counter
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, IterableDataset

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.rng_seeding import derive_seed, seed_shared_rngs

P = TypeVar("P")

CACHED_SHARDS = 2
"""Shards in memory: the current one, and the previous one, because unused blocks are handed out again."""


class Shards(Dataset[Any]):
    """The concatenation of several shards, each loaded when one of its samples is needed.

    An epoch shuffles the order of the shards and the samples within each, unless `Task.order` is overridden. Each
    process therefore reads a shard once per epoch. Samples are indexed, so epochs are exact and a resumed run continues
    at the same sample. At most two shards are in memory.

    Args:
        parts: One argument of `read` per shard, such as a file name, URL or seed.
        read: Returns a shard's samples: a map-style dataset, or a stream (IterableDataset or generator) that is
            loaded into memory. It must be deterministic; the global generators are seeded by the shard's number.
        samples: Number of samples in each shard, or one number for all.
        truncate: Use only the first `samples` of a longer shard, such as an endless stream.

    Raises:
        DataInvalid: `samples` is invalid or, when a shard is read, the shard has another length than declared.
    """

    def __init__(
        self,
        parts: Sequence[P],
        read: Callable[[P], Dataset[Any] | Iterable[Any]],
        samples: int | Sequence[int],
        truncate: bool = False,
    ) -> None:
        self._parts, self._read = parts, read
        self._truncates = truncate is True
        self._read_s = 0.0  # of the slowest shard so far
        self._sizes = [samples] * len(parts) if isinstance(samples, int) else list(samples)
        if len(self._sizes) != len(parts) or min(self._sizes, default=0) < 1:
            raise DataInvalid(
                "Shards",
                f"the dataset has {len(parts)} parts, so `samples` must list {len(parts)} sizes, each at least 1",
            )
        self._ends = np.cumsum(self._sizes)
        self._held: OrderedDict[int, Any] = OrderedDict()

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, index: int) -> Any:
        if not -len(self) <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self):,} samples")
        index %= len(self)
        part = int(self._ends.searchsorted(index, "right"))
        return self._get_shard(part)[index - int(self._ends[part]) + self._sizes[part]]

    def shuffled(self, samples: Tensor) -> Tensor:
        """Shuffle indices shard by shard, using the global generators.

        Args:
            samples: Indices into this dataset, int64 [N].

        Returns:
            The same indices, with each shard's samples adjacent.
        """
        samples = samples[torch.randperm(len(samples))]
        permutation = torch.randperm(len(self._parts))
        part = torch.from_numpy(self._ends.searchsorted(samples.numpy(), "right"))
        return samples[permutation[part].argsort(stable=True)]

    @property
    def first(self) -> int:
        """Number of samples in the first shard."""
        return self._sizes[0]

    def _check_sizes(self, budget_s: float) -> None:
        """Read as many shards as the time allows, from the last, which differs most often. Raises DataInvalid."""
        deadline_s = perf_counter() + budget_s
        for part in reversed(range(len(self._parts))):
            if perf_counter() + self._read_s > deadline_s:
                return
            if part not in self._held:
                self._read_shard(part)

    def _get_shard(self, part: int) -> Any:
        if part not in self._held:
            if len(self._held) == CACHED_SHARDS:
                self._held.popitem(last=False)
            self._held[part] = self._read_shard(part)
        self._held.move_to_end(part)
        return self._held[part]

    def _read_shard(self, part: int) -> Any:
        size, start_s = self._sizes[part], perf_counter()
        with seed_shared_rngs(derive_seed(0, "shard", part), CPU), _act_as_single_rank():
            samples: Any = self._read(self._parts[part])
            if isinstance(samples, IterableDataset) or not hasattr(samples, "__getitem__"):
                samples = list(islice(samples, size if self._truncates else size + 1))
        self._read_s = max(self._read_s, perf_counter() - start_s)
        name, fix = f"part {part} ({self._parts[part]})", "set `samples` to each part's size"
        if len(samples) < size:
            raise DataInvalid(name, f"has {len(samples):,} samples, but `samples` says {size:,}; {fix}")
        if len(samples) > size and not self._truncates:
            raise DataInvalid(name, f"has more than {size:,} samples; {fix}, or drop the rest with truncate=True")
        return samples


@contextmanager
def _act_as_single_rank() -> Iterator[None]:
    """Make readers such as WebDataset, which split their input among the ranks, return the whole shard."""
    single = {"RANK": "0", "WORLD_SIZE": "1"}  # these take precedence over the process group
    before = {name: os.environ[name] for name in single if name in os.environ}
    os.environ.update(single)
    try:
        yield
    finally:
        for name in single:
            os.environ.pop(name, None)
        os.environ.update(before)


def count_random_access(dataset: Dataset[Any]) -> int:
    """Return how many leading samples allow cheap random access: the first shard's, or all."""
    return dataset.first if isinstance(dataset, Shards) else len(dataset)  # type: ignore[arg-type]  # Dataset has no __len__
