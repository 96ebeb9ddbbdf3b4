"""`step_once` gives the bits and the state of torch's SGD, Adam and AdamW, and mostly without calling their `step`."""

from copy import deepcopy

import pytest
import torch
from torch import nn, optim

from ripieno.trainers.optimizing import direct_steps
from ripieno.trainers.optimizing.optimizer_construction import step_once

STEPS = 12
DIRECT = [
    (optim.SGD, {}),
    (optim.SGD, {"weight_decay": 0.1}),
    (optim.SGD, {"momentum": 0.9}),
    (optim.SGD, {"momentum": 0.7, "dampening": 0.3, "weight_decay": 0.01}),
    (optim.SGD, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}),
    (optim.Adam, {}),
    (optim.Adam, {"weight_decay": 0.1, "betas": (0.3, 0.95)}),
    (optim.Adam, {"weight_decay": 0.1, "decoupled_weight_decay": True}),
    (optim.AdamW, {}),
    (optim.AdamW, {"weight_decay": 0, "betas": (0.0, 0.5), "eps": 1e-3}),
]


class Halved(optim.AdamW):
    def step(self):
        self.param_groups[0]["lr"] /= 2
        super().step()


def train(kind, options, step, dtype=torch.float32):
    """Return the parameters, their last gradients and the state. The rate changes, and some gradients are absent."""
    random = torch.Generator().manual_seed(0)
    values = [torch.randn(shape, generator=random).to(dtype) for shape in [(301, 173), (), (7,), (3, 5, 2, 2), (4,)]]
    values[3] = values[3].to(memory_format=torch.channels_last)
    parameters = [nn.Parameter(value) for value in values]
    optimizer = kind([{"params": parameters[:2], "lr": 0.3}, {"params": parameters[2:]}], lr=0.01, **deepcopy(options))
    for number in range(STEPS):
        optimizer.param_groups[1]["lr"] *= 0.9
        for index, parameter in enumerate(parameters):
            gradient = torch.randn(parameter.shape, generator=random) * 10.0 ** (2 * (number % 4) - 6)
            is_absent = (index == 2 and number % 3 == 2) or (index == 4 and number < 5)
            parameter.grad = None if is_absent else torch.empty_like(parameter).copy_(gradient)
        step(optimizer)
    return parameters, [parameter.grad for parameter in parameters], optimizer.state_dict()["state"]


def count_own_steps(monkeypatch, kind, options, dtype=torch.float32):
    """Compare with torch, and return how often its `step` was needed."""
    expected = train(kind, options, lambda optimizer: optimizer.step(), dtype)
    train(kind, options, step_once, dtype)  # includes the process's own comparison
    calls, step = [], kind.step
    monkeypatch.setattr(kind, "step", lambda self: calls.append(step(self)))
    torch.testing.assert_close(train(kind, options, step_once, dtype), expected, rtol=0, atol=0)
    return len(calls)


@pytest.mark.parametrize(("kind", "options"), DIRECT)
def test_torch_only_takes_the_steps_that_create_state(monkeypatch, kind, options):
    has_state = kind is not optim.SGD or "momentum" in options
    assert count_own_steps(monkeypatch, kind, options) == 2 * has_state


@pytest.mark.parametrize(
    ("kind", "options", "dtype"),
    [
        (optim.AdamW, {"amsgrad": True}, torch.float32),
        (optim.AdamW, {"fused": True}, torch.float32),
        (optim.AdamW, {"foreach": True}, torch.float32),
        (optim.AdamW, {"betas": (torch.tensor(0.9), torch.tensor(0.99))}, torch.float32),
        (optim.SGD, {"maximize": True}, torch.float32),
        (optim.SGD, {"momentum": 0.9}, torch.bfloat16),
        (optim.AdamW, {}, torch.float64),
        (optim.RMSprop, {}, torch.float32),
        (Halved, {}, torch.float32),
    ],
)
def test_torch_takes_the_steps_of_other_formulas(monkeypatch, kind, options, dtype):
    assert count_own_steps(monkeypatch, kind, options, dtype) == STEPS


def test_a_version_of_torch_with_another_formula_takes_all_steps(monkeypatch):
    step = direct_steps._step_adam
    monkeypatch.setitem(direct_steps._STEPS, optim.AdamW, lambda group, found: step({**group, "eps": 1e-4}, found))
    direct_steps._equals_torch.cache_clear()
    try:
        assert count_own_steps(monkeypatch, optim.AdamW, {}) == STEPS
    finally:
        direct_steps._equals_torch.cache_clear()


def test_an_optimizers_hooks_and_scheduler_see_each_step():
    parameter, calls = nn.Parameter(torch.ones(3)), []
    parameter.grad = torch.ones(3)
    hooked, scheduled = optim.SGD([parameter]), optim.SGD([parameter])
    hooked.register_step_pre_hook(lambda *_: calls.append(1))
    optim.lr_scheduler.StepLR(scheduled, 1)
    step_once(hooked)
    assert calls == [1]
    assert not direct_steps.step_directly(scheduled)
