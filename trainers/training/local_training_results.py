"""The settings and the result of a client's local training, or of fine-tuning on a proxy dataset."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from ripieno.trainers.optimizing.optimizer_construction import step_once
from ripieno.trainers.training.training_step import BatchResult, combine_results


@dataclass(frozen=True, slots=True)
class TrainingPlan:
    """Settings of a local training.

    Attributes:
        epochs: The number of passes over the samples.
        optimizer: The optimizer's name and options. It starts without state.
        proximal: FedProx's μ: each gradient gets μ times the parameter's distance from its start added.
        step: Takes one optimizer step.
        max_steps: If set, fine-tuning on the proxy set ends after this many steps.
    """

    epochs: int
    optimizer: Mapping[str, Any]
    proximal: float = 0.0
    step: Callable[[torch.optim.Optimizer], None] = step_once
    max_steps: int | None = None


class TrainingResult(NamedTuple):
    """The result of a local training.

    Attributes:
        batches: Each batch's result, before its step.
        per_epoch: The number of steps in a full epoch.
    """

    batches: Sequence[BatchResult]
    per_epoch: int

    @property
    def steps(self) -> int:
        return len(self.batches)

    @property
    def weight(self) -> float:
        """Aggregation weight: the total weight of one epoch, or of the part that was completed."""
        return combine_results(self.batches).weight / max(self.steps / self.per_epoch, 1)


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
