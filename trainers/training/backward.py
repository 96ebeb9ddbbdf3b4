"""The backward pass of a batch, with gradient accumulation and mixed precision."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from torch import Tensor, float64

from ripieno.trainers.errors import Interrupted
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import run_backward, start_loss
from ripieno.trainers.tasks.metrics import check_weight
from ripieno.trainers.tensors.device_transfer import Scalar, read_scalars
from ripieno.trainers.training.epoch_batches import split_into_micro_batches
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.worker_context import Context


class BackwardOptions(TrainOptions, frozen=True, kw_only=True):
    """Options of a gradient computation. Weights, gradients and sums keep the model's dtype at any `precision`.

    Attributes:
        loss_scale: A power of two >= 1 that protects small float16 gradients. It is halved and retried on overflow.
    """

    loss_scale: float = 1.0


class BackwardResult(NamedTuple):
    """A batch's mean loss, its weight relative to other batches (usually the sample count), and what `measure` gave."""

    loss: float
    weight: float
    measured: Mapping[str, float] = {}


Measure: TypeAlias = Callable[[], Mapping[str, Scalar]]


def iter_loss_scales(options: BackwardOptions) -> Iterator[float]:
    """Yield the loss scales to try until the gradient is finite, halving down to 1."""
    scale = options.loss_scale
    while scale > 1:
        yield scale
        scale /= 2
    yield 1.0


def accumulate_gradient(
    model: FlatModel,
    indices: Tensor,
    options: BackwardOptions,
    scale: float,
    context: Context,
    before_last: Callable[[BackwardResult, float], None] | None = None,
    measure: Measure = dict,
) -> BackwardResult:
    """Accumulate the gradient of the mean loss over the training samples `indices` into the parameters.

    The model's mode is not changed. The parameters must have no gradient yet, and get none if the batch's weight is 0.
    Micro-batches are weighted by their loss weights, so without BatchNorm and dropout their size affects only rounding.

    `scale` is the loss scale. `before_last` is called before the last micro-batch's backward pass, if it has one, with
    the return value and the divisor that will be applied to the gradients. Otherwise `measure` is called at the end,
    and its scalars are read from the device together with the loss.

    Raises:
        Interrupted: The work item was canceled; checked before each micro-batch.
        MetricsInvalid: The loss weight is invalid.
    Exact: One micro-batch in float32 equals `loss.backward()` bit for bit.
    Cost: One wait for the device. With micro-batches whose loss weight is on the device, one more for each.
    """
    parts = split_into_micro_batches(indices, options.micro_batch_size)
    losses: list[tuple[Scalar, float]] = []  # (loss, share) of each micro-batch
    weight = 0.0
    share_sum = 1.0  # sum of the shares
    normalizer = 0.0  # weight per sample in the first micro-batch; normalizing by it keeps the factors near 1
    early: BackwardResult | None = None
    for number, part in enumerate(parts):
        if context.interrupted():
            raise Interrupted(number, len(parts))
        module = model.module.bind() if isinstance(model.module, Supernet) else model.module
        with autocast(options.precision, context.device):
            loss, count = start_loss(context.task, module, context.batch(Split.TRAIN, part), len(part))
        mean: Scalar = loss.detach()
        if isinstance(count, Tensor) and not count.is_cpu:
            if len(parts) == 1 and before_last is None and loss.requires_grad and model.layout.dtype is not float64:
                return _finish_unweighted(model, loss, count, len(part), scale, measure)
            mean, count = read_scalars({"loss": mean, "weight": count}).values()
        if not (count := check_weight("Task.loss", count)):
            continue
        weight += count
        normalizer = normalizer or count / len(part)
        share = len(part) / len(indices) * (count / len(part) / normalizer)
        factor, share_sum = share * scale, weight / normalizer / len(indices)
        losses.append((mean, share))
        if before_last is not None and number == len(parts) - 1:
            before_last(early := _read_result(losses, share_sum, weight, {}), scale * share_sum)
        run_backward(loss if factor == 1 else loss * factor)
    _divide_gradients(model, scale * share_sum)
    return early or _read_result(losses, share_sum, weight, measure())


def _finish_unweighted(
    model: FlatModel, loss: Tensor, count: Tensor, samples: int, scale: float, measure: Measure
) -> BackwardResult:
    """Run the only backward pass before its weight is read. Below float64, only a weight of 0 changes the gradient."""
    run_backward(loss if scale == 1 else loss * scale)
    _divide_gradients(model, scale)
    read = read_scalars({**measure(), "loss": loss, "weight": count})
    mean, weight = read.pop("loss"), check_weight("Task.loss", read.pop("weight"))
    if not weight:
        model.module.zero_grad()
        return BackwardResult(0.0, 0.0, read_scalars(measure()))
    return BackwardResult(mean / (weight / (weight / samples) / samples), weight, read)  # rounds as micro-batches do


def _divide_gradients(model: FlatModel, divisor: float) -> None:
    for parameter in model.module.parameters() if divisor != 1 else ():
        if parameter.grad is not None:
            parameter.grad.div_(divisor)


def _read_result(
    losses: Sequence[tuple[Scalar, float]], share_sum: float, weight: float, measured: Mapping[str, Scalar]
) -> BackwardResult:
    read = read_scalars({**measured, **{f"loss.{number}": mean for number, (mean, _) in enumerate(losses)}})
    total = 0.0
    for number, (_, share) in enumerate(losses):
        total += read.pop(f"loss.{number}") * share
    return BackwardResult(total / share_sum, weight, read)
