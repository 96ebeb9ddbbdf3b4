"""Optimizers that a spec names by path: `optimizer: {name: "examples.techniques.optimizers:Tvlars", lr: 5}`.

Each keeps all its state in `self.state`, so that a run can be resumed. This module needs pytorch-optimizer.
"""

from math import exp, log, log1p, sqrt

import pytorch_optimizer
import torch
from torch import Tensor
from torch.optim import Optimizer


class PerParameter(Optimizer):
    """An optimizer that updates each parameter independently."""

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is not None:
                    state = self.state[weight]
                    state["step"] = state.get("step", 0) + 1
                    self.update(weight, state, group)

    def update(self, weight: Tensor, state: dict, group: dict) -> None:
        raise NotImplementedError


class Tvlars(PerParameter):
    """LARS without warm-up: its rate is scaled by 1 / (alpha + exp(steepness·(step - delay))) + floor.

    The authors' code differs from this formula: it switches from plain LARS to a decay after the delay.

    Source: Revisiting LARS for Large Batch Training Generalization of Neural Networks.
    """

    def __init__(
        self, params, lr, momentum=0.9, weight_decay=0.0, trust=0.001, alpha=1.0, steepness=0.01, delay=100, floor=0.01
    ):
        lars = {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, "trust": trust}
        super().__init__(params, lars | {"alpha": alpha, "steepness": steepness, "delay": delay, "floor": floor})

    def update(self, weight, state, group):
        decay = exp(min(group["steepness"] * (state["step"] - group["delay"]), 700))
        norm, slope = weight.norm(), weight.grad.norm() + group["weight_decay"] * weight.norm()
        ratio = group["trust"] * torch.where((norm > 0) & (slope > 0), norm / slope, 1)
        direction = (1 / (group["alpha"] + decay) + group["floor"]) * (weight.grad + group["weight_decay"] * weight)
        state["velocity"] = group["momentum"] * state.get("velocity", 0) + ratio * direction
        weight -= group["lr"] * state["velocity"]


def compute_adam_direction(gradient: Tensor, moments: dict, step: int) -> Tensor:
    moments["first"] = 0.9 * moments.get("first", 0) + 0.1 * gradient
    moments["second"] = 0.999 * moments.get("second", 0) + 0.001 * gradient.square()
    return moments["first"] / (1 - 0.9**step) / ((moments["second"] / (1 - 0.999**step)).sqrt() + 1e-8)


class OnlineSubspaceDescent(PerParameter):
    """AdamW on gradients projected to `rank` dimensions. The projection follows them by online PCA, without SVDs.

    Source: Memory-Efficient LLM Training with Online Subspace Descent.
    """

    def __init__(self, params, lr, rank=8, projection_lr=0.005, weight_decay=0.0):
        super().__init__(params, {"lr": lr, "rank": rank, "projection_lr": projection_lr, "weight_decay": weight_decay})

    def update(self, weight, state, group):
        weight *= 1 - group["lr"] * group["weight_decay"]
        if weight.dim() != 2:
            weight -= group["lr"] * compute_adam_direction(weight.grad, state, state["step"])
            return
        weight, gradient = (weight.T, weight.grad.T) if weight.shape[0] < weight.shape[1] else (weight, weight.grad)
        if "basis" not in state:
            state["basis"] = torch.linalg.svd(gradient, full_matrices=False).Vh[: group["rank"]].clone()
            state["basis_moments"] = {}
        basis = state["basis"]
        weight -= group["lr"] * compute_adam_direction(gradient @ basis.T, state, state["step"]) @ basis
        unit = gradient / (gradient.norm() + 1e-30)
        error = unit @ basis.T @ basis - unit
        slope = 2 * (basis @ unit.T @ error + basis @ error.T @ unit)  # of ‖error‖²
        basis -= group["projection_lr"] * compute_adam_direction(slope, state["basis_moments"], state["step"])


class Gravity(pytorch_optimizer.Gravity):
    """The library's Gravity with seeded initial velocities, so that all workers and a replay take the same steps.

    Source: Gravity Optimizer: a Kinematic Approach on Optimization in Deep Learning.
    """

    def init_group(self, group, **options):
        for index, weight in enumerate(group["params"]):
            if weight.grad is not None and not self.state[weight]:
                noise = torch.randn(weight.shape, generator=torch.Generator().manual_seed(index))
                self.state[weight]["v"] = noise.to(weight) * group["alpha"] / group["lr"]
        super().init_group(group, **options)


class UnboundedMirrorDescent(PerParameter):
    """Parameter-free online learning for convex losses with ‖gradient‖ ≤ bound + growth·‖w - w₀‖.

    The regret is about (bound·‖u‖ + growth·‖u‖²)·√T against any w₀ + u, for each tensor. `lr` is the paper's ε, which
    enters only its logarithmic factor. The constants were not checked against the paper's text.

    Source: Jacobsen and Cutkosky, Unconstrained Online Learning with Unbounded Losses, arXiv:2306.04923.
    """

    def __init__(self, params, lr=1.0, bound=1.0, growth=0.01):
        super().__init__(params, {"lr": lr, "bound": bound, "growth": growth})

    @staticmethod
    def compute_slope(radius: float, steps: int, group: dict) -> float:
        """Return the derivative of the regularizer after some steps, at a distance from the initial weights."""
        variance = 4 + steps  # in units of bound²
        logarithm = log1p(radius * sqrt(variance) * log(variance) ** 2 / group["lr"])
        entropic = 2 * sqrt(variance * logarithm) if logarithm <= variance else logarithm + variance
        return 3 * group["bound"] * entropic + 4 * group["growth"] * sqrt(1 + steps) * radius

    def update(self, weight, state, group):
        step, offset = state["step"], weight - state.setdefault("origin", weight.clone())
        radius = float(offset.norm())
        dual = offset * self.compute_slope(radius, step - 1, group) / (radius or 1) - weight.grad
        length, low, high = float(dual.norm()), -60.0, 60.0
        for _ in range(50):  # bisect for the logarithm of the new radius
            radius = exp((low + high) / 2)
            is_short = self.compute_slope(radius, step, group) + group["growth"] / sqrt(step) * radius < length
            low, high = (log(radius), high) if is_short else (low, log(radius))
        weight.copy_(state["origin"] + dual * radius / (length or 1))
