"""The steps of SGD, Adam and AdamW on the CPU, with torch's kernels and bits but without `Optimizer.step`.

For a small model, its profiler records, option handling and temporaries take as long as the kernels.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn, optim

type _Stepped = list[tuple[Tensor, Tensor, dict[str, Tensor]]]
"""Each parameter that has a gradient, with that gradient and its state."""

_OTHER_FORMULAS = ("amsgrad", "capturable", "differentiable", "foreach", "fused", "maximize")
_BASE = import_module(optim.Optimizer.__module__)


def step_directly(optimizer: optim.Optimizer) -> bool:
    """Take the optimizer's step, with gradient tracking off. Return False, having changed nothing, if it must do so.

    That is the case for other classes, devices and dtypes, with step hooks, and while a parameter lacks its state.

    Exact: The bits of `optimizer.step()`. Each process first compares the two, since torch may change its formulas.
    """
    kind: Any = type(optimizer)
    if kind not in _STEPS or _is_observed(optimizer):
        return False
    groups = []
    for group in optimizer.param_groups:
        if (stepped := _list_stepped(optimizer, group)) is None:
            return False
        groups.append((group, stepped))
    if not _equals_torch(kind):
        return False
    for group, stepped in groups:
        _STEPS[kind](group, stepped)
    return True


def _is_observed(optimizer: optim.Optimizer) -> bool:
    hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    shared = getattr(_BASE, "_global_optimizer_pre_hooks", True) or getattr(_BASE, "_global_optimizer_post_hooks", True)
    return bool(hooks or shared) or "step" in vars(optimizer) or torch._C._autograd._profiler_enabled()


def _list_stepped(optimizer: optim.Optimizer, group: Mapping[str, Any]) -> _Stepped | None:
    """Return a group's parameters that have a gradient, or None if the group needs torch's own step."""
    numbers = (group["lr"], group["weight_decay"], group.get("eps", 0), *group.get("betas", ()))
    if any(map(group.get, _OTHER_FORMULAS)) or any(isinstance(number, Tensor) for number in numbers):
        return None
    stepped, needs_state = [], group.get("momentum", True)
    for parameter in group["params"]:
        if (gradient := parameter.grad) is None:
            continue
        state = optimizer.state.get(parameter, {})
        is_plain = type(parameter) is nn.Parameter and type(gradient) is Tensor and gradient.layout is torch.strided
        if not (is_plain and parameter.is_cpu and parameter.dtype is torch.float32):
            return None
        if needs_state and state.get("momentum_buffer", state.get("exp_avg")) is None:
            return None
        stepped.append((parameter, gradient, state))
    return stepped


@lru_cache(maxsize=64)
def _wrap(number: float) -> Tensor:
    """Return the tensor that an operator would otherwise make of this number at each call."""
    return torch.tensor(number, dtype=torch.float32, device="cpu")


def _step_sgd(group: Mapping[str, Any], stepped: _Stepped) -> None:
    momentum, decay = group["momentum"], group["weight_decay"]
    for parameter, gradient, state in stepped:
        change = gradient.add(parameter, alpha=decay) if decay else gradient
        if momentum:
            velocity = state["momentum_buffer"].mul_(_wrap(momentum)).add_(change, alpha=1 - group["dampening"])
            change = change.add(velocity, alpha=momentum) if group["nesterov"] else velocity
        parameter.add_(change, alpha=-group["lr"])


def _step_adam(group: Mapping[str, Any], stepped: _Stepped) -> None:
    lr, decay, (beta1, beta2) = group["lr"], group["weight_decay"], group["betas"]
    is_decoupled = group["decoupled_weight_decay"]
    for parameter, gradient, state in stepped:
        count = state["step"].add_(_wrap(1)).item()
        change = gradient.add(parameter, alpha=decay) if decay and not is_decoupled else gradient
        mean = state["exp_avg"].lerp_(change, 1 - beta1)
        square = state["exp_avg_sq"].mul_(_wrap(beta2)).addcmul_(change, change, value=1 - beta2)
        root = square.sqrt().div_(_wrap((1 - beta2**count) ** 0.5)).add_(_wrap(group["eps"]))
        if decay and is_decoupled:
            parameter.mul_(_wrap(1 - lr * decay))
        parameter.addcdiv_(mean, root, value=-(lr / (1 - beta1**count)))


_STEPS: Mapping[type[Any], Callable[[Mapping[str, Any], _Stepped], None]] = {
    optim.SGD: _step_sgd,
    optim.Adam: _step_adam,
    optim.AdamW: _step_adam,
}


@cache
def _equals_torch(kind: type[Any]) -> bool:
    """Return whether a few steps give the bits of this version of torch, with each option that selects a formula."""
    variants: list[dict[str, Any]] = [{"weight_decay": 0.0}, {"weight_decay": 0.3}]
    if kind is optim.SGD:
        variants += [{"momentum": 0.9, "dampening": 0.2}, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.3}]
    values = torch.arange(4 * 67, dtype=torch.float32, device="cpu").sin().view(4, 67)
    ours, theirs = (
        kind([{"params": [nn.Parameter(values[0].clone())], **options} for options in variants], lr=0.7)
        for _ in range(2)
    )
    for number, gradient in enumerate(values[1:]):
        for group in (*ours.param_groups, *theirs.param_groups):
            group["params"][0].grad = gradient.clone()
        theirs.step()
        if not number:
            ours.step()
            continue
        for group in ours.param_groups:
            _STEPS[kind](group, _list_stepped(ours, group) or [])
    pairs = zip(ours.param_groups, theirs.param_groups, strict=True)
    return all(torch.equal(own["params"][0], other["params"][0]) for own, other in pairs)
