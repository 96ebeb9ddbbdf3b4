"""The optimizer and scheduler that a task configures itself, such as a LightningModule's."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Literal

from torch import nn, optim


@dataclass(frozen=True, slots=True)
class Length:
    """A training's planned optimizer steps and its limits. The defaults stand for a length that is not known."""

    steps: int = 100_000
    epochs: int = 100
    max_steps: int | None = None


@dataclass(frozen=True, slots=True)
class Configured:
    """A task's optimizer, and the scheduler that steps at every `frequency`-th `interval`, on the metric `monitor`.

    The scheduler's steps need the context that `attach` returns.
    """

    optimizer: optim.Optimizer
    scheduler: Any = None
    interval: Literal["step", "epoch"] = "epoch"
    frequency: int = 1
    monitor: str | None = None
    attach: Callable[[], AbstractContextManager[None]] = nullcontext

    @property
    def main_group(self) -> dict[str, Any]:
        """The largest parameter group that learns. Its options are those that a spec or a search sets."""
        return max(
            self.optimizer.param_groups,
            key=lambda group: (get_base_lr(group) > 0, sum(p.numel() for p in group["params"] if p.requires_grad)),
        )

    def list_omitted(self, model: nn.Module) -> list[nn.Parameter]:
        """Return the model's trainable parameters that the optimizer does not have."""
        optimized = {id(p) for group in self.optimizer.param_groups for p in group["params"]}
        return [p for p in model.parameters() if p.requires_grad and id(p) not in optimized]


def get_base_lr(group: Mapping[str, Any]) -> float:
    """Return a group's learning rate before any scheduler acts, or the peak of a cyclic one."""
    return float(group.get("max_lr") or group.get("initial_lr") or group.get("lr") or 0.0)
