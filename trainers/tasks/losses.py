"""The loss of a batch, its weight relative to other batches, and its backward pass."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch
from msgspec import structs
from torch import Tensor, nn

from ripieno.trainers.model_execution_options import CompileOptions
from ripieno.trainers.tasks.metrics import Weighted, check_weight, count_cross_entropy_targets
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tasks.task_on_device import view_for_compiler
from ripieno.trainers.tensors.device_transfer import Scalar

KEEP_STATE = (
    "Keep all state in parameters and buffers (register_buffer). Avoid buffers with persistent=False, mutable or "
    "random attributes, and counters or generators in the model or the task"
)
"""The advice for a loss that depends on state outside the weights."""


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
    options = task._compute.compile  # only training passes are compiled, so that module hooks work in the others
    if options and module.training and torch.is_grad_enabled():
        with view_for_compiler(task) as plain:
            loss = _compile_loss(options)(plain, module, batch)
    else:
        loss = _call_loss(task, module, batch)
    if isinstance(loss, Weighted):
        return loss.mean, loss.weight
    return loss, count_cross_entropy_targets(batch[1], samples) if type(task).loss is Task.loss else samples


def _call_loss(task: Task, module: nn.Module, batch: Any) -> Tensor | Weighted:
    return task.loss(module, batch)


@cache
def _compile_loss(options: CompileOptions) -> Callable[[Task, nn.Module, Any], Tensor | Weighted]:
    return torch.compile(_call_loss, **structs.asdict(options))


def run_batch_backward(task: Task, module: nn.Module, batch: Any, samples: int = 1) -> BatchLoss:
    """Differentiate a batch's loss outside of training, in the model's own precision, unless its weight is 0."""
    mean, weight = compute_loss(task, module, batch, samples)
    if weight:
        torch.autograd.backward(mean)
    return BatchLoss(mean.detach(), weight)
