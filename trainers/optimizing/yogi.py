"""The Yogi optimizer: Adam with an additive second-moment update. torch does not include it."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class Yogi(Optimizer):
    """m ← β₁m + (1 - β₁)g, v ← v - (1 - β₂)·sign(v - g²)·g², w ← w - lr·m / (√v + eps), from m = 0 and v = eps².

    `weight_decay` adds an L2 term to g.

    Source: Reddi et al. 2021, arXiv:2003.00295, algorithm 2 (FedYogi), including the defaults.
    """

    def __init__(
        self,
        params: Any,
        lr: float = 0.01,
        betas: tuple[float, float] = (0.9, 0.99),
        eps: float = 1e-3,
        weight_decay: float = 0.0,
    ) -> None:
        if not (lr >= 0 and eps > 0 and weight_decay >= 0 and all(0 <= beta < 1 for beta in betas)):
            raise ValueError("lr and weight_decay must be >= 0, eps must be > 0, and betas must be in [0, 1)")
        super().__init__(params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure: object = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._step(parameter, parameter.grad.add(parameter, alpha=group["weight_decay"]), group)

    def _step(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        state, (beta1, beta2), eps = self.state[parameter], group["betas"], group["eps"]
        if not state:
            state["mean"], state["square"] = torch.zeros_like(parameter), torch.full_like(parameter, eps**2)
        mean, square, gradient2 = state["mean"], state["square"], gradient**2
        mean.mul_(beta1).add_(gradient, alpha=1 - beta1)
        square.addcmul_((square - gradient2).sign_(), gradient2, value=beta2 - 1)
        parameter.addcdiv_(mean, square.sqrt().add_(eps), value=-group["lr"])
