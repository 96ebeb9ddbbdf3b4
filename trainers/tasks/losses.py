"""The loss of a batch, its weight relative to other batches, and its backward pass."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from math import nan
from typing import Any, NamedTuple

import torch
from msgspec import structs
from torch import Tensor, nn

from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.model_execution_options import CompileOptions
from ripieno.trainers.tasks.metrics import Weighted, check_weight, count_cross_entropy_targets
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.device_transfer import Scalar

LOSS_SCALES = (2.0**16, 2.0**12, 2.0**8, 2.0**4, 1.0)


class BatchLoss(NamedTuple):
    """A batch's scalar mean loss and its weight. With weight 0 no target counts, and the mean is 0."""

    mean: Tensor
    weight: float


def compute_loss(task: Task, module: nn.Module, batch: Any, samples: int = 1) -> BatchLoss:
    """Call `Task.loss` on a batch. `samples` may be omitted if the weight is not needed.

    The weight is `samples` unless the task returns `Weighted`. For the default loss it is the number of targets that
    are not ignored.

    Raises:
        MetricsInvalid: The weight is negative or not finite.
    Cost: 4 µs of overhead.
    """
    mean, weight = compute_raw_loss(task, module, batch, samples)
    return BatchLoss(mean if weight else mean.new_zeros(()), weight)


def compute_raw_loss(task: Task, module: nn.Module, batch: Any, samples: int) -> tuple[Any, float]:
    """Return the task's loss, unchecked, and its weight. Raises MetricsInvalid."""
    loss, weight = start_loss(task, module, batch, samples)
    return loss, check_weight("Task.loss", weight)


def start_loss(task: Task, module: nn.Module, batch: Any, samples: int) -> tuple[Any, Scalar]:
    """Return the task's loss and its weight, both unchecked, without waiting for the device."""
    is_training = module.training and torch.is_grad_enabled()
    loss = _run_training_pass(task, module, batch) if is_training else task.loss(module, batch)
    if isinstance(loss, Weighted):
        return loss.mean, loss.weight
    return loss, count_cross_entropy_targets(batch[1], samples) if type(task).loss is Task.loss else samples


def _run_training_pass(task: Task, module: nn.Module, batch: Any) -> Tensor | Weighted:
    """Call `Task.loss` with the run's precision and compiler. Other passes stay eager, so that module hooks work."""
    options = task._compute
    call = _call_loss if options.compile is None else _compile_loss(options.compile, options.precision == "float16")
    if options.precision == "float32":
        return call(task, module, batch)
    with autocast(options.precision, next(module.parameters()).device):
        return call(task, module, batch)


def _call_loss(task: Task, module: nn.Module, batch: Any) -> Tensor | Weighted:
    return task.loss(module, batch)


@cache
def _compile_loss(
    options: CompileOptions, repeats_backward: bool
) -> Callable[[Task, nn.Module, Any], Tensor | Weighted]:
    if repeats_backward:
        from torch._functorch import config

        config.donated_buffer = False
    return torch.compile(_call_loss, **structs.asdict(options))


def run_batch_backward(task: Task, module: nn.Module, batch: Any, samples: int = 1) -> BatchLoss:
    """Run the forward and backward pass of a batch. Backward is skipped if the weight is 0."""
    mean, weight = compute_loss(task, module, batch, samples)
    if weight and task._compute.precision == "float16":
        _run_scaled_backward(mean, module)
    elif weight:
        run_backward(mean)
    return BatchLoss(mean.detach(), weight)


def _run_scaled_backward(loss: Tensor, module: nn.Module) -> None:
    """Set the gradients with the largest loss scale that does not overflow. No step is skipped and no state is kept."""
    for scale in LOSS_SCALES:
        module.zero_grad()
        (loss.float() * scale).backward(retain_graph=True)
        gradients = [parameter.grad for parameter in module.parameters() if parameter.grad is not None]
        if torch.stack([gradient.sum() for gradient in gradients]).isfinite().all():
            break
    torch._foreach_div_(gradients, scale)


def run_backward(loss: Tensor) -> None:
    """Run `torch.autograd.backward(loss)`, with a fast path for CPU scalars.

    The fast path skips argument checks and device thread setup, which take 50 µs of a small model's 800 µs step.
    """
    engine = getattr(torch.autograd.Variable, "_execution_engine", None)
    if engine is None or type(loss) is not Tensor or loss.dim() or loss.device.type != "cpu":
        torch.autograd.backward(loss)
        return
    engine.run_backward(
        (loss,), (torch.ones_like(loss),), False, False, (), allow_unreachable=True, accumulate_grad=True
    )


def compute_mean_loss(task: Task, module: nn.Module, batches: Iterable[tuple[int, Any]]) -> float:
    """Return the weighted mean loss of (size, batch) pairs, or NaN if all weights are 0. Call under no_grad."""
    total = weight_sum = 0.0
    for samples, batch in batches:
        loss, weight = compute_loss(task, module, batch, samples)
        total, weight_sum = total + loss.item() * weight, weight_sum + weight
    return total / weight_sum if weight_sum else nan
