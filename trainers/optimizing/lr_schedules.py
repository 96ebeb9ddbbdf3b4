"""Learning rate schedulers, built in or user-defined, as functions of the step count."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from math import isfinite
from typing import Any

import msgspec
import torch
from torch import nn, optim
from torch.optim import lr_scheduler
from torch.optim.lr_scheduler import LRScheduler

from ripieno.trainers.errors import ScheduleInvalid, suggest_name
from ripieno.trainers.optimizing.optimizer_construction import GROUPS, NAME, extract_options, is_custom, make_optimizer
from ripieno.trainers.tasks.class_import_by_name import PATH_SEPARATOR, ImportPathError, import_object

UNSUPPORTED: Mapping[str, str] = {
    "reducelronplateau": "the scheduler depends on a metric, not on the step count. Use train.learning_rate_plateau",
}
"""Reasons why some built-in schedulers are unsupported."""

SCHEDULES: Mapping[str, type[LRScheduler]] = {
    name.lower(): value
    for name, value in vars(lr_scheduler).items()
    if isinstance(value, type)
    and issubclass(value, LRScheduler)
    and value is not LRScheduler
    and not name.startswith("_")
    and name.lower() not in UNSUPPORTED
}
"""Built-in scheduler classes by lowercase name."""

MAX_CHECKED_STEPS = 10_000
"""Maximum scheduler steps simulated before a run starts, which take 0.1 s."""

PAST_END_MESSAGE = "specified number of total steps"
"""Part of OneCycleLR's error when it is stepped past its end."""

NESTED_OPTION = "schedulers"
"""The option of SequentialLR and ChainedScheduler that lists nested schedulers as {"name": …, options}."""

SCHEDULED = ("lr", "momentum", "betas")
"""The optimizer options that schedulers change."""

FUNCTIONS = ("lr_lambda", "scale_fn")
"""Options that are functions, each given as package.module:function."""


class Scheduled(msgspec.Struct, frozen=True):
    """A scheduler's settings and step count; see `Schedule.at`."""

    schedule: dict[str, Any]
    count: int


class Schedule:
    """A scheduler that steps a dummy optimizer to compute the options at any step.

    A finite scheduler (OneCycleLR) keeps its last values past its end, where torch would raise, because a run's step
    count is not always known in advance.

    Args:
        settings: {"name": …, options of the class}.
        optimizer: Settings of the scheduled optimizer.

    Raises:
        ScheduleInvalid: The name or an option is unknown, unsupported or invalid.
        OptimizerInvalid: The optimizer's settings are invalid.

    Exact: Bit-identical to torch's scheduler after the same number of steps.
    """

    def __init__(self, settings: Mapping[str, Any], optimizer: Mapping[str, Any]) -> None:
        self._settings, self._base_settings = settings, optimizer
        self.end: int | None = None  # the schedule's last step, known once it has been exceeded
        self._begin()

    def at(self, count: int) -> Mapping[str, Any]:
        """Return the optimizer's lr, and its momentum or betas, after `count` steps. Raises ScheduleInvalid.

        Cost: 10 µs per step since the previous call; a lower count restarts from 0.
        """
        if count < self._count:
            self._begin()
        while self._count < count and self.end is None:
            try:
                self._schedule.step()
            except Exception as error:  # such as division by an option that is 0
                if PAST_END_MESSAGE not in str(error):
                    description = f"step() failed with these options: {type(error).__name__}: {error}"
                    raise ScheduleInvalid(self._settings["name"], description) from error
                self.end = self._count
            else:
                self._count += 1
        group = self._optimizer.param_groups[0]
        return {name: group[name] for name in SCHEDULED if name in group}

    @property
    def length(self) -> int | None:
        """The scheduler's `total_steps`, if it has one."""
        total = getattr(self._schedule, "total_steps", None)
        return total if isinstance(total, int) else None

    def _begin(self) -> None:
        self._optimizer = make_optimizer(
            self._base_settings, [nn.Parameter(torch.zeros(2, 2))], _get_required_options(self._base_settings)
        )
        self._optimizer.param_groups[0]["lr"] = self._optimizer.defaults["lr"]
        self._schedule = _instantiate(self._settings, self._optimizer)
        self._optimizer._opt_called = True  # type: ignore[attr-defined]  # avoids torch's warning about step order
        self._count = 0
        self.end = None


def resolve_percentages(settings: Any, steps: int) -> Any:
    """Replace each percentage such as "30%" by that share of `steps`, as the `train` strategy does for its own."""
    if isinstance(settings, Mapping):
        return {name: resolve_percentages(value, steps) for name, value in settings.items()}
    if isinstance(settings, str) and settings.endswith("%") and settings[:-1].replace(".", "", 1).isdigit():
        return max(1, round(steps * float(settings[:-1]) / 100))
    return [resolve_percentages(item, steps) for item in settings] if isinstance(settings, list | tuple) else settings


def check_schedule(settings: Mapping[str, Any], optimizer: Mapping[str, Any], steps: int = 0) -> None:
    """Check that a scheduler suits the optimizer and lasts `steps` steps with a finite learning rate.

    Only the first MAX_CHECKED_STEPS steps are simulated. Raises ScheduleInvalid or OptimizerInvalid.

    Cost: 0.3 ms, plus 10 µs per step.
    """
    schedule = Schedule(settings, optimizer)
    for count in range(min(max(steps, 1), MAX_CHECKED_STEPS) + 1):
        rate = schedule.at(count)["lr"]
        if not isfinite(rate):
            raise ScheduleInvalid(settings["name"], f"gives a learning rate of {rate} after {count:,} steps")
        if schedule.end is not None:
            break
    end = schedule.length if schedule.end is None else schedule.end
    if end is not None and end < steps:
        raise ScheduleInvalid(
            settings["name"],
            f"ends after {end:,} steps, but this run takes at least {steps:,}; lengthen the schedule",
        )


def _get_required_options(optimizer: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the first group's options, except scheduled ones. A custom class may require some in every group."""
    groups = [group for group in optimizer.get(GROUPS, ()) if NAME not in group] if is_custom(optimizer) else []
    return [{key: value for key, value in extract_options(g).items() if key not in SCHEDULED} for g in groups[:1]]


def _instantiate(settings: Mapping[str, Any], optimizer: optim.Optimizer) -> LRScheduler:
    given = str(settings.get("name"))
    name, chosen = given.lower(), resolve_scheduler(given)
    options = {key: _import_function(given, value) if key in FUNCTIONS else value for key, value in settings.items()}
    del options["name"]
    allowed = inspect.signature(chosen).parameters.keys() - {"optimizer", "last_epoch"}
    for option in options:
        if option not in allowed:
            raise ScheduleInvalid(given, f"has no option {option!r}{suggest_name(option, allowed)}")
    try:
        if NESTED_OPTION in allowed:
            parts = [_instantiate(part, optimizer) for part in options.pop(NESTED_OPTION, ())]
            scheduler: LRScheduler = (
                chosen(parts, **options) if name == "chainedscheduler" else chosen(optimizer, parts, **options)
            )
        else:
            scheduler = chosen(optimizer, **options)
    except ScheduleInvalid:
        raise
    except Exception as error:  # torch validates few of its options
        raise ScheduleInvalid(given, f"invalid options: {error}") from error
    return scheduler


def resolve_scheduler(given: str) -> Any:
    """Resolve a scheduler name to its class. Raises ScheduleInvalid."""
    name = given.lower()
    if PATH_SEPARATOR in given:
        found = _import_object(given, given)
        if not (isinstance(found, type) and issubclass(found, LRScheduler)):
            raise ScheduleInvalid(given, "is not a subclass of torch.optim.lr_scheduler.LRScheduler")
        return found
    if name in UNSUPPORTED:
        raise ScheduleInvalid(
            given, f"is not supported: {UNSUPPORTED[name]}. Supported: {', '.join(sorted(SCHEDULES))}"
        )
    if name not in SCHEDULES:
        raise ScheduleInvalid(given, f"torch.optim.lr_scheduler has no such schedule{suggest_name(name, SCHEDULES)}")
    return SCHEDULES[name]


def _import_function(schedule: str, path: Any) -> Any:
    """Import a function-valued option. Raises ScheduleInvalid."""
    found = _import_object(schedule, path) if isinstance(path, str) else None
    if not callable(found):
        raise ScheduleInvalid(schedule, f"expected a function as package.module:function, got {path!r}")
    return found


def _import_object(schedule: str, path: str) -> Any:
    """Import package.module:name. Raises ScheduleInvalid."""
    try:
        return import_object(path)
    except ImportPathError as error:
        raise ScheduleInvalid(schedule, f"{path!r}: {error}") from error
