"""Third-party-style optimizers and a scheduler."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class _Own(Optimizer):
    def __init__(self, params: Any, lr: float = 0.1) -> None:
        super().__init__(params, {"lr": lr})

    def gradients(self) -> Iterator[tuple[Tensor, Tensor, dict[str, Any], float]]:
        """Yield each parameter with its gradient, its optimizer state and the learning rate."""
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    yield parameter, parameter.grad, self.state[parameter], group["lr"]


class Lion(_Own):
    """Source: Chen et al. 2023, arXiv:2302.06675, algorithm 2, without weight decay."""

    @torch.no_grad()
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for parameter, gradient, state, lr in self.gradients():
            momentum = state.setdefault("momentum", torch.zeros_like(parameter))
            parameter.sub_(lr * torch.sign(0.9 * momentum + 0.1 * gradient))
            momentum.mul_(0.99).add_(gradient, alpha=0.01)


class UnsavedCounter(_Own):
    """Counts its steps in an attribute that `state_dict` omits."""

    steps = 0

    @torch.no_grad()
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        self.steps += 1
        for parameter, gradient, _, lr in self.gradients():
            parameter.sub_(lr / self.steps * gradient)


class Counting(_Own):
    """Counts its steps in its state, as a Python number."""

    @torch.no_grad()
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for parameter, gradient, state, lr in self.gradients():
            state["steps"] = state.get("steps", 0) + 1
            parameter.sub_(lr / state["steps"] * gradient)


def halved(count: int) -> float:
    return float(0.5**count)
