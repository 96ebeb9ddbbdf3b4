"""In-place training steps over consecutive batches, with a temporary optimizer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any, NamedTuple

from torch import Tensor

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.optimizer_construction import step_once
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.training.epoch_batches import count_blocks, count_kept_samples
from ripieno.trainers.training.training_loop_options import StepOptions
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


class StepsResult(NamedTuple):
    """The steps taken, the last batch's loss before its step (NaN without one), and whether all losses were finite."""

    steps: int
    loss: float
    finite: bool


def take_steps(
    model: FlatModel, optimizer: Mapping[str, Any], options: StepOptions, sequence: BatchSequence, context: Context
) -> StepsResult:
    """Train the loaded weights on a sequence of batches, stopping at a non-finite loss.

    Seed dropout by calling this inside `context.randomness()` or `seeded`.

    Raises:
        OptimizerInvalid: The optimizer cannot be created.
    Exact: Equals a plain loop of `zero_grad, loss.backward(), step`, bit for bit.
    Cost: 30 µs of overhead per step.
    """
    trainable = list(model.trained.values())
    live = model.optimizer(optimizer)
    steps_done, loss = 0, float("nan")
    for indices in sequence.indices(context):
        live.zero_grad()
        batch = context.batch(Split.TRAIN, indices)
        loss = run_batch_backward(context.task, model.module, batch, len(indices)).mean.item()
        if not isfinite(loss):
            break
        options.prepare_step(trainable)
        step_once(live)
        steps_done += 1
    live.zero_grad()
    return StepsResult(steps_done, loss, steps_done == sequence.steps)
