"""Batches over a subset of a split, reshuffled in each epoch."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from torch import Tensor

from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.epoch_batches import count_blocks, count_kept_samples, split_into_batches, truncate_order
from ripieno.trainers.training.worker_context import Context


@dataclass(frozen=True, slots=True)
class SubsetLoader:
    """A loader over `indices` (int64 [N], N >= 1), ordered by the seed, the work id and the epoch."""

    context: Context
    split: Split
    indices: Tensor
    batch_size: int
    drop_last: bool = False

    @property
    def batches(self) -> int:
        """Number of batches per epoch."""
        return count_blocks(count_kept_samples(len(self.indices), self.batch_size, self.drop_last), self.batch_size)

    def steps(self, number: int, micro_batch_size: int | None = None) -> Iterator[Tensor]:
        """Yield `parts` as training steps; see `Context.iter_steps`."""
        epoch = derive_seed(self.context.work_id, "local epoch", number)
        steps = ((epoch, indices) for indices in self.parts(number))
        return self.context.iter_steps(self.split, steps, micro_batch_size)

    def parts(self, number: int) -> Iterator[Tensor]:
        """Yield the sample indices of each batch of an epoch."""
        seed = derive_seed(self.context.seed, f"order of epoch {number} of work", self.context.work_id)
        order = self.context.shuffled(self.split, self.indices, seed)
        yield from split_into_batches(truncate_order(order, self.batch_size, self.drop_last), self.batch_size)
