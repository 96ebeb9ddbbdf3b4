"""Learning rate scaling with k, the number of gradients in a step, and the length of schedules."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, log, sqrt
from statistics import fmean
from typing import Literal

from ripieno.orchestrator.engine.core.journaled_choices import NUMBER, recall
from ripieno.orchestrator.engine.core.messages import Json

SGD_LIKE = ("sgd", "asgd")
"""Optimizers whose step is proportional to the gradient."""


def compute_lr_exponent(rule: str, knees: Mapping[int, float]) -> float:
    """Return p in η(k) = η·(k/n)^p.

    It is 0 for "constant", 1 for "proportional", and for "knee" the log-log slope clipped to [0, 1].

    Args:
        knees: The largest stable learning rate by k. With fewer than two entries, p is 0.
    """
    if rule != "knee":
        return float(rule == "proportional")
    points = [(log(k), log(knee)) for k, knee in knees.items()]
    if len(points) < 2:
        return 0.0
    middle_k, middle = fmean(x for x, _ in points), fmean(y for _, y in points)
    slope = sum((x - middle_k) * (y - middle) for x, y in points) / sum((x - middle_k) ** 2 for x, _ in points)
    return recall(NUMBER, lambda: min(max(slope, 0.0), 1.0))


def scale_lr_by_gain(gain: float, optimizer: str) -> float:
    """Return the learning rate factor for a step worth `gain` base steps: `gain` for SGD, else its square root.

    Source: Johnson et al. 2020, arXiv:2007.05105; for Adam-like optimizers Malladi et al. 2022, arXiv:2205.10287, whose
        rule also scales the betas, which we do not.
    """
    return gain if optimizer.lower() in SGD_LIKE else sqrt(gain)


def list_range_test_ks(workers: int) -> Sequence[int]:
    """Return the values of k for range tests: one, a quarter, half and all of the workers."""
    return sorted({1, ceil(workers / 4), ceil(workers / 2), workers})


def compute_lr_factor(k: int, workers: int, p: float) -> float:
    """Return (k/n)^p."""
    factor = float((k / workers) ** p)
    return factor if p in (0, 1) else recall(NUMBER, lambda: factor)


def count_schedule_steps(per: Literal["round", "epoch"], blocks: int, per_epoch: int, at_once: int) -> int:
    """Return the number of scheduler steps, including the first, for `blocks` >= 1 blocks at `at_once` per round."""
    return (blocks - 1) // per_epoch + 1 if per == "epoch" else ceil(blocks / at_once)


def resolve_percentages(schedule: Json, steps: int) -> Json:
    """Replace each percentage such as "30%" in a schedule by that share of `steps` >= 1, at least 1."""
    if isinstance(schedule, Mapping):
        return {name: resolve_percentages(value, steps) for name, value in schedule.items()}
    if isinstance(schedule, str):
        return max(1, round(steps * float(schedule[:-1]) / 100)) if _is_percentage(schedule) else schedule
    return [resolve_percentages(value, steps) for value in schedule] if isinstance(schedule, Sequence) else schedule


def has_percentages(schedule: Json) -> bool:
    """Return True if the schedule contains a percentage."""
    return resolve_percentages(schedule, 1) != schedule


def _is_percentage(text: str) -> bool:
    return text.endswith("%") and text[:-1].replace(".", "", 1).isdigit()
