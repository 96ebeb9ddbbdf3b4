"""A pass over all ranks' batches of a loader that Accelerate has prepared, in the order in which it gathers them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from itertools import chain, islice, zip_longest
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard, DataLoaderShard
from accelerate.utils import honor_type, send_to_device, synchronize_rng_states
from torch import Tensor

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.scripts.evaluation.batch_coverage import REPLICATED, read_batches
from ripieno.orchestrator.scripts.ranks.rank_connections import Rank


def can_replicate(loader: Any) -> bool:
    return isinstance(loader, DataLoaderShard) and isinstance(loader.batch_sampler, BatchSamplerShard)


class ReplicatedLoader:
    """One pass. Its other attributes are those of the loader.

    Args:
        first: The number of batches, of all ranks together, that have been evaluated already.
        is_extra: The loader's own pass has begun, and this one replaces the rest of it.
        keeps_padding: Also yield the batches that only repeat rows so that all ranks have equally many.

    Attributes:
        simultaneous: The batches that the ranks would have evaluated at the same time as the current one.
    """

    def __init__(
        self, loader: Any, rank: Rank, *, first: int = 0, is_extra: bool = False, keeps_padding: bool = False
    ) -> None:
        rank.state.warn(Warn.SLOWER.text(REPLICATED))
        self.simultaneous: list[Any] = []
        self._loader = loader
        self._is_extra = is_extra
        with rank.collectives.guard.allow_any_source():
            synchronize_rng_states(loader.rng_types or (), loader.synchronized_generator)
        loader.set_epoch(loader.iteration)
        undivided = list(loader.batch_sampler.batch_sampler)
        remaining = sum(map(len, undivided))
        batches = _list_all_batches(loader.batch_sampler, undivided)
        rows = []
        for batch in batches:
            if remaining > 0 or keeps_padding:
                rows.append(min(len(batch), remaining))
            remaining = max(0, remaining - len(batch))
        self._batches = batches[first:]
        self._rows = rows[first:]  # of each batch, without the padding

    def __len__(self) -> int:
        return len(self._rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader
        ranks = loader.batch_sampler.num_processes
        loaded = read_batches(loader, self._batches, is_extra=self._is_extra)
        loader.begin()
        try:
            for number, rows in enumerate(self._rows):
                if number % ranks == 0:
                    self.simultaneous = list(islice(loaded, ranks))
                if number + 1 == len(self):
                    loader.end_of_dataloader = True
                    if loader.remainder > 0:
                        loader.remainder = rows
                batch = self.simultaneous[number % ranks]
                yield batch if loader.device is None else send_to_device(batch, loader.device)
            loader.iteration += 1
        finally:
            loader.end()


def keep_first_part(own: Any, gathered: Any) -> Any:
    """Cut the result of Accelerate's gather down to the first rank's part, which has the form of this rank's."""
    if isinstance(gathered, Tensor):
        return gathered[: len(torch.atleast_1d(own))] if gathered.ndim else gathered
    if not _holds_only_tensors(gathered):  # Accelerate has concatenated lists of objects
        return gathered[: len(own)]
    if isinstance(gathered, Mapping):
        kind: Any = type(gathered)
        return kind({key: keep_first_part(own[key], value) for key, value in gathered.items()})
    return honor_type(gathered, map(keep_first_part, own, gathered))


def _holds_only_tensors(value: Any) -> bool:
    if isinstance(value, Mapping):
        value = list(value.values())
    return all(map(_holds_only_tensors, value)) if isinstance(value, list | tuple) else isinstance(value, Tensor)


class _FixedBatches(list[Any]):
    """A batch sampler whose order has been drawn."""

    batch_size: int | None = None


def _list_all_batches(own: BatchSamplerShard, undivided: list[Any]) -> list[Any]:
    shards = []
    for rank in range(own.num_processes):
        shard = copy(own)
        shard.process_index = rank
        shard.batch_sampler = _FixedBatches(map(list, undivided))  # copies, which Accelerate pads in place
        shard.batch_sampler.batch_size = own.batch_size
        shards.append(list(shard))
    return [batch for batch in chain.from_iterable(zip_longest(*shards)) if batch is not None]
