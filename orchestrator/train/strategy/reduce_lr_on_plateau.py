"""Learning rate reduction when a validation metric stops improving, as in torch's ReduceLROnPlateau."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from msgspec import Struct

from ripieno.orchestrator.engine.spaces.trial_score import Mode

MIN_REDUCTION = 1e-8
"""Smaller reductions of the learning rate are ignored (torch's `eps`)."""


@dataclass(frozen=True, slots=True)
class OnPlateau:
    """Settings of the plateau schedule.

    Attributes:
        factor: Multiplier in (0, 1), applied after more than `patience` >= 0 evaluations without improvement.
        threshold: Minimum relative improvement over the best value, >= 0.
        cooldown: Evaluations to ignore after a reduction, >= 0.
        min_lr: Lower bound of the learning rate, >= 0.
    """

    metric: str
    mode: Mode
    factor: float
    patience: int
    threshold: float
    cooldown: int
    min_lr: float

    def is_better(self, value: float, best: float) -> bool:
        if self.mode == "min":
            return value < best * (1 - self.threshold)
        return value > best * (1 + self.threshold)

    def reduce(self, optimizer: Mapping[str, Any], times: int) -> Mapping[str, Any]:
        """Return the optimizer settings with every learning rate reduced `times` times."""
        if not times:
            return optimizer
        changed = {**optimizer, "lr": self._reduce_lr(optimizer["lr"], times)}
        if "groups" in optimizer:
            changed["groups"] = [
                {**group, "lr": self._reduce_lr(group["lr"], times)} if "lr" in group else group
                for group in optimizer["groups"]
            ]
        return changed

    def _reduce_lr(self, lr: float, times: int) -> float:
        for _ in range(times):
            lower = max(lr * self.factor, self.min_lr)
            lr = lower if lr - lower > MIN_REDUCTION else lr
        return lr


class Plateau(Struct):
    """The state of the plateau schedule.

    Attributes:
        best: The best metric so far, or None.
        waited: Evaluations since then.
        cooling: Remaining evaluations of the cooldown.
        lowered: Number of reductions so far.
    """

    best: float | None = None
    waited: int = 0
    cooling: int = 0
    lowered: int = 0

    def observe(self, value: float, rule: OnPlateau) -> None:
        """Record the newest version's metric. NaN is no improvement."""
        if rule.is_better(value, self.best) if self.best is not None else value == value:
            self.best, self.waited = value, 0
        else:
            self.waited += 1
        if self.cooling:
            self.cooling, self.waited = self.cooling - 1, 0
        if self.waited > rule.patience:
            self.lowered, self.cooling, self.waited = self.lowered + 1, rule.cooldown, 0
