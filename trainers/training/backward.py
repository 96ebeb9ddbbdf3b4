"""The gradient of a batch: in micro-batches, and in the precision that was asked for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
from torch import Tensor

from trainers.errors import Interrupted
from trainers.models.flat import FlatModel
from trainers.tasks.losses import loss_of, run_backward
from trainers.tasks.split import Split
from trainers.training.blocks import split
from trainers.training.context import Context
from trainers.training.precision import Precision, autocast


class Backward(msgspec.Struct, frozen=True, kw_only=True):
    """How a gradient is computed.

    micro_batch_size: >= 1, samples of one forward and backward pass; None: all of a batch at once.
    precision: of the passes, by torch.autocast; weights, gradients and sums stay in the model's own.
    loss_scale: >= 1, a power of two that the loss is multiplied by and the gradient divided by, so that small
        gradients survive float16; where the gradient overflows it is computed again with half of it.
    """

    micro_batch_size: int | None = None
    precision: Precision = "float32"
    loss_scale: float = 1.0


class Passed(NamedTuple):
    """loss: the mean over all samples. weight: how much it counts beside others, as a rule the samples."""

    loss: float
    weight: float


def scales(how: Backward) -> Iterator[float]:
    """What to scale the loss by, one after another until the gradient is finite: half as much each time, 1 at last."""
    scale = how.loss_scale
    while scale > 1:
        yield scale
        scale /= 2
    yield 1.0


def backward(
    model: FlatModel,
    indices: Tensor,
    how: Backward,
    scale: float,
    context: Context,
    before_last: Callable[[Passed, float], None] | None = None,
) -> Passed:
    """Leaves the gradient of the mean loss over these training samples with the model's parameters.

    scale: of the loss, for this time. before_last: called before the last micro-batch's backward pass, if it has one,
    with what will be returned and what the gradients will be divided by afterwards.

    The model is in the mode that it is in, its parameters have no gradient before, and none after if nothing in the
    samples counts. Micro-batches weigh what their losses do, so that their number changes nothing but rounding, for
    models without batch normalisation and dropout.
    Exact: one micro-batch in float32 is `loss.backward()`, bit for bit.
    Raises:
        Interrupted: it was asked to stop; looked at before each micro-batch. FiguresInvalid.
    """
    parts = split(indices, how.micro_batch_size or len(indices))
    total = weight = 0.0
    whole = 1.0  # sum of the shares
    usual = 0.0  # weight of a sample in the first micro-batch: one for all keeps the factors near 1
    for number, part in enumerate(parts):
        if context.interrupted():
            raise Interrupted(number, len(parts))
        with autocast(how.precision, context.device):
            lost = loss_of(context.task, model.module, context.batch(Split.TRAIN, part), len(part))
        if not lost.weight:
            continue
        weight += lost.weight
        usual = usual or lost.weight / len(part)
        share = len(part) / len(indices) * (lost.weight / len(part) / usual)
        factor = share * scale
        total, whole = total + lost.mean.item() * share, weight / usual / len(indices)
        if before_last is not None and number == len(parts) - 1:
            before_last(Passed(total / whole, weight), scale * whole)
        run_backward(lost.mean if factor == 1 else lost.mean * factor)
    if scale * whole != 1:
        for parameter in model.module.parameters():
            if parameter.grad is not None:
                parameter.grad.div_(scale * whole)
    return Passed(total / whole, weight)
