"""Ordinary training epochs in one process, for a client's local training and for fine-tuning on a proxy dataset."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.optimizer_construction import step_once
from ripieno.trainers.tasks.losses import run_batch_backward
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.subset_loader import SubsetLoader


@dataclass(frozen=True, slots=True)
class TrainingPlan:
    """Settings of a local training.

    Attributes:
        epochs: The number of passes over the samples.
        optimizer: The optimizer's name and options. It starts without state.
        proximal: FedProx's μ: each gradient gets μ times the parameter's distance from its start added.
        step: Takes one optimizer step.
    """

    epochs: int
    optimizer: Mapping[str, Any]
    proximal: float = 0.0
    step: Callable[[torch.optim.Optimizer], None] = step_once


class TrainingResult(NamedTuple):
    """The result of a local training.

    Attributes:
        losses: Each batch's mean loss before its step, float64 [steps].
        weights: Each batch's weight, usually its size. A batch of weight 0 had no loss and no gradient.
        per_epoch: The number of steps in a full epoch.
    """

    losses: Tensor
    weights: Tensor
    per_epoch: int

    @property
    def steps(self) -> int:
        return len(self.losses)

    @property
    def last_epoch_loss(self) -> float:
        """Weighted mean loss over the last epoch's worth of steps; NaN if their total weight is 0."""
        losses, weights = self.losses[-self.per_epoch :], self.weights[-self.per_epoch :]
        return float((losses * weights).sum() / weights.sum())

    @property
    def weight(self) -> float:
        """Aggregation weight: the total weight of one epoch, or of the part that was completed."""
        return float(self.weights.sum()) / max(self.steps / self.per_epoch, 1)


def train_epochs(
    model: FlatModel,
    task: Task,
    data: SubsetLoader,
    plan: TrainingPlan,
    correction: Tensor | None = None,
    enough: Callable[[int], bool] = lambda steps: False,
) -> TrainingResult:
    """Train the loaded weights in place. Call this inside `context.randomness()`, which seeds dropout.

    `correction` [P] is added to every gradient (SCAFFOLD's c - cᵢ). `enough` is called with the step count after each
    step, and stops training by returning True.

    Raises:
        OptimizerInvalid: The optimizer cannot be created.
    Exact: Equals a plain loop of `zero_grad, loss.backward(), step` over the same batches, bit for bit.
    Cost: 20 µs of overhead per batch.
    """
    parameters = list(model.trained.values())
    optimizer = model.optimizer(plan.optimizer)
    terms = None if correction is None else list(model.layout.views(correction.to(parameters[0].device)))
    start = [parameter.detach().clone() for parameter in parameters] if plan.proximal else []
    losses, weights = [], []
    for size, batch in chain.from_iterable(map(data.epoch, range(plan.epochs))):
        for parameter in parameters:  # torch's `zero_grad` takes as long as a small model's step
            parameter.grad = None
        loss, weight = run_batch_backward(task, model.module, batch, size)
        if terms is not None:
            _add_correction(parameters, terms)
        for parameter, before in zip(parameters, start, strict=bool(start)):
            if parameter.grad is not None:
                parameter.grad.add_(parameter.detach() - before, alpha=plan.proximal)
        plan.step(optimizer)
        losses.append(loss)
        weights.append(weight)
        if enough(len(losses)):
            break
    optimizer.zero_grad()
    flat = torch.stack(losses).cpu().double() if losses else torch.empty(0, dtype=torch.float64)
    return TrainingResult(flat, torch.tensor(weights, dtype=torch.float64), data.batches)


def count_effective_steps(optimizer: Mapping[str, Any], steps: int) -> float:
    """Return the distance that SGD moves along a constant gradient, in units of lr times that gradient.

    For K steps this is K without momentum, and (K - ρ·(1 - ρ^K)/(1 - ρ))/(1 - ρ) with momentum ρ.
    """
    momentum, dampening = float(optimizer.get("momentum", 0.0)), float(optimizer.get("dampening", 0.0))
    nesterov = bool(optimizer.get("nesterov", False))
    velocity = distance = 0.0
    for step in range(steps):
        velocity = momentum * velocity + (1 - dampening) if step and momentum else 1.0
        distance += 1.0 + momentum * velocity if nesterov else velocity
    return distance


def _add_correction(parameters: list[torch.nn.Parameter], correction: list[Tensor]) -> None:
    for parameter, term in zip(parameters, correction, strict=True):
        if parameter.grad is not None:
            parameter.grad.add_(term)
