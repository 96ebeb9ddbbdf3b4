"""Consecutive training batches, for trials and AutoHAS."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from torch import Tensor

from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.epoch_batches import count_blocks, count_kept_samples
from ripieno.trainers.training.training_step import Batch, TrainingStep
from ripieno.trainers.training.worker_context import Context


@dataclass(frozen=True, slots=True)
class BatchSequence:
    """A sequence of `steps` training batches, starting at batch `block` of `epoch`, both from 0.

    The sequence continues into the following epochs. Equal sequences have equal samples for any model.
    """

    epoch: int
    block: int
    batch_size: int
    steps: int
    drop_last: bool = False

    def indices(self, context: Context) -> Iterator[Tensor]:
        """Yield the sample indices of each step."""
        samples = count_kept_samples(context.samples(Split.TRAIN), self.batch_size, self.drop_last)
        per_epoch = count_blocks(samples, self.batch_size)
        first = self.epoch * per_epoch + self.block
        blocks = (divmod(number, per_epoch) for number in range(first, first + self.steps))
        steps = ((epoch, context.block(epoch, block, self.batch_size, self.drop_last)) for epoch, block in blocks)
        return context.iter_steps(Split.TRAIN, steps)

    def train(self, step: TrainingStep) -> list[float]:
        """Take a step on each batch, and return the losses. Only the last one can be NaN or Inf."""
        batches = (Batch(indices, number / self.steps) for number, indices in enumerate(self.indices(step.context), 1))
        return [result.loss for result in step.run(batches)]
