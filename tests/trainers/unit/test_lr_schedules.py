"""Schedules give torch's own learning rates, and invalid ones are rejected."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn, optim
from torch.optim import lr_scheduler

from ripieno.testing.example_tasks import ADAMW, SGD, Training
from ripieno.trainers.errors import ScheduleInvalid
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.optimizing.lr_schedules import MAX_CHECKED_STEPS, SCHEDULES, Schedule, check_schedule
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout
from ripieno.trainers.weights.moving_averages import average_versions, update_ema
from tests.support.custom_optimizers import halved

Make = Callable[[optim.Optimizer], lr_scheduler.LRScheduler]
WARM = {"name": "LinearLR", "start_factor": 0.1, "total_iters": 5}
COSINE = {"name": "CosineAnnealingLR", "T_max": 20}

CASES: Mapping[str, tuple[Mapping[str, Any], Make]] = {
    "step": ({"name": "StepLR", "step_size": 3}, lambda o: lr_scheduler.StepLR(o, 3)),
    "cosine": (COSINE, lambda o: lr_scheduler.CosineAnnealingLR(o, 20)),
    "one cycle": (
        {"name": "onecyclelr", "max_lr": 0.5, "total_steps": 60},
        lambda o: lr_scheduler.OneCycleLR(o, 0.5, total_steps=60),
    ),
    "warm-up, then cosine": (
        {"name": "SequentialLR", "schedulers": [WARM, COSINE], "milestones": [5]},
        lambda o: lr_scheduler.SequentialLR(
            o,
            [lr_scheduler.LinearLR(o, 0.1, total_iters=5), lr_scheduler.CosineAnnealingLR(o, 20)],
            milestones=[5],
        ),
    ),
    "a function of one's own": (
        {"name": "LambdaLR", "lr_lambda": "tests.support.custom_optimizers:halved"},
        lambda o: lr_scheduler.LambdaLR(o, halved),
    ),
    "a class of one's own": (
        {"name": "torch.optim.lr_scheduler:StepLR", "step_size": 3},
        lambda o: lr_scheduler.StepLR(o, 3),
    ),
    "chained": (
        {"name": "ChainedScheduler", "schedulers": [WARM, {"name": "ExponentialLR", "gamma": 0.9}]},
        lambda o: lr_scheduler.ChainedScheduler(
            [lr_scheduler.LinearLR(o, 0.1, total_iters=5), lr_scheduler.ExponentialLR(o, 0.9)]
        ),
    ),
}


def torchs(make: Make, steps: int) -> list[tuple[float, float]]:
    live = optim.SGD([nn.Parameter(torch.zeros(2))], lr=0.05, momentum=0.9)
    schedule, seen = make(live), []
    for _ in range(steps):
        seen.append((live.param_groups[0]["lr"], live.param_groups[0]["momentum"]))
        live.step()
        schedule.step()
    return seen


@pytest.mark.parametrize("case", CASES)
def test_a_schedule_equals_torchs_bit_for_bit_in_any_query_order(case: str) -> None:
    settings, make = CASES[case]
    expected = torchs(make, 50)
    schedule = Schedule(settings, SGD)
    for number in (0, 7, 7, 49, 3, 20):
        options = schedule.at(number)
        assert (options["lr"], options["momentum"]) == expected[number]


def test_the_aggregate_steps_at_the_scheduled_rate_times_the_factor() -> None:
    plain, scheduled = Training("mlp", optimizer={"name": "sgd", "lr": 0.005}), Training("mlp", optimizer=SGD)
    gradient, _ = plain.gradient(0, 0)
    inputs = {"weights": plain.weights, "optimizer": {}, "gradient.1": gradient}
    params: dict[str, Any] = {"gradients": [1], "samples": [64.0], "clip_norm": None, "keep_mean": False}
    expected, _ = plain.run("aggregate", inputs, {**params, "optimizer": plain.optimizer})
    params |= {"scheduled": {"schedule": {"name": "StepLR", "step_size": 2, "gamma": 0.2}, "count": 2}}
    outputs, metrics = scheduled.run("aggregate", inputs, {**params, "optimizer": SGD, "lr_factor": 0.5})
    assert metrics["learning_rate"] == pytest.approx(0.005)
    torch.testing.assert_close(outputs["weights"], expected["weights"])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"name": "CosineLR"}, "no such schedule; did you mean|no such schedule"),
        ({"name": "StepLR", "step": 3}, "'step'.*'step_size'"),
        ({"name": "StepLR"}, "missing.*step_size"),
        ({"name": "LambdaLR", "lr_lambda": 3}, "package.module:function.* 3$"),
        ({"name": "LambdaLR", "lr_lambda": "tests.support.custom_optimizers:halvd"}, "'halvd'.*'halved'"),
        ({"name": "tests.support.custom_optimizers:halved"}, "subclass of torch.optim.lr_scheduler.LRScheduler"),
        ({"name": "ReduceLROnPlateau"}, "train.learning_rate_plateau"),
        ({"name": "SequentialLR", "schedulers": [{"name": "Nope"}], "milestones": []}, "'Nope': .*no such schedule"),
    ],
)
def test_invalid_schedules_are_rejected(settings: Mapping[str, Any], message: str) -> None:
    with pytest.raises(ScheduleInvalid, match=message):
        Schedule(settings, SGD)


ONE_CYCLE = {"name": "OneCycleLR", "max_lr": 0.5, "total_steps": 10}


def test_a_finished_schedule_keeps_its_last_value() -> None:
    schedule = Schedule(ONE_CYCLE, SGD)
    last = schedule.at(10)
    assert schedule.at(11) == schedule.at(500) == last
    assert schedule.at(3) == Schedule(ONE_CYCLE, SGD).at(3) != last


@pytest.mark.parametrize(
    ("settings", "steps", "message"),
    [
        (ONE_CYCLE, 11, "10 steps.* 11;"),
        ({**ONE_CYCLE, "total_steps": MAX_CHECKED_STEPS + 1}, MAX_CHECKED_STEPS + 2, "ends after 10,001 steps"),
        ({"name": "StepLR", "step_size": 0}, 1, "ZeroDivisionError|step_size"),
        ({"name": "CosineAnnealingLR", "T_max": 0}, 1, "step.. failed"),
        ({"name": "ExponentialLR", "gamma": 1e60}, 9, "inf after 6 steps"),
    ],
)
def test_a_schedule_is_dry_run_for_all_its_steps(settings: Mapping[str, Any], steps: int, message: str) -> None:
    with pytest.raises(ScheduleInvalid, match=message):
        check_schedule(settings, SGD, steps)


def test_a_schedule_that_covers_the_training_is_accepted() -> None:
    check_schedule(ONE_CYCLE, SGD, 10)
    check_schedule({"name": "StepLR", "step_size": 3}, SGD, 10**9)


def test_every_schedule_of_torch_is_known() -> None:
    assert {"steplr", "cosineannealingwarmrestarts", "polynomiallr", "sequentiallr"} <= SCHEDULES.keys()


@given(decay=st.floats(0.01, 0.99), values=st.lists(st.floats(-10, 10), min_size=2, max_size=6))
def test_ema_matches_its_closed_form(decay: float, values: list[float]) -> None:
    average: Tensors = {PARAMETERS: torch.tensor([values[0]], dtype=torch.float64)}
    for value in values[1:]:
        average = update_ema({PARAMETERS: torch.tensor([value], dtype=torch.float64)}, average, decay)
    shares = [decay ** (len(values) - 1)] + [(1 - decay) * decay**age for age in reversed(range(len(values) - 1))]
    expected = sum(share * value for share, value in zip(shares, values, strict=True))
    assert average[PARAMETERS].item() == pytest.approx(expected, abs=1e-9)


def test_averages_take_integer_buffers_from_the_newest_weights() -> None:
    old = {"buffer.n": torch.tensor(3), PARAMETERS: torch.tensor([1.0])}
    new = {"buffer.n": torch.tensor(8), PARAMETERS: torch.tensor([3.0])}
    assert average_versions([old, new]) == {"buffer.n": torch.tensor(8), PARAMETERS: torch.tensor([2.0])}
    assert update_ema(new, old, 0.5) == {"buffer.n": torch.tensor(8), PARAMETERS: torch.tensor([2.0])}


BOTH = {**SGD, "groups": [{"match": "bias", **ADAMW}]}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [(ADAMW, 0.002 / 0.3), (SGD, 0.05 / 0.1), (BOTH, 0.8 * 0.05 / 0.1 + 0.2 * 0.002 / 0.3)],
    ids=["adamw", "sgd", "sgd, and adamw for a fifth"],
)
def test_the_effective_learning_rate_is_the_step_on_a_constant_gradient(
    settings: dict[str, Any], expected: float
) -> None:
    """On a loss that is linear the weights move by it times the gradient, step after step."""
    layout = Layout.from_module(nn.Linear(4, 1))
    stepper, gradient = Stepper(layout, settings), torch.full((5,), 0.3)
    weights, state = torch.zeros(5), stepper.make_initial_state()
    for _ in range(5):
        state = stepper.step(weights, gradient, state)
    assert stepper.effective_learning_rate(gradient, state) == pytest.approx(expected, rel=1e-5)
