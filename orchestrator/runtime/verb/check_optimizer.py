"""Validation of an optimizer's name and options by constructing it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import resolve_percentages
from ripieno.orchestrator.spec.shared_sections import Optimizer
from ripieno.orchestrator.spec.train_section import Schedule
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys
from ripieno.trainers.model_execution_options import CONFIGURED


def check_optimizer_section(section_keys: Keys, optimizer: Optimizer) -> Iterator[Violation]:
    """Yield the constructor's errors, each attributed to the option that causes it."""
    settings = optimizer.settings
    if frozen := [group.match for group in optimizer.groups if "frozen" in (group.model_extra or {})]:
        why = (
            "`frozen` is not an optimizer option. To freeze parameters, "
            f"use {format_keys((section_keys[0], 'frozen'))}: "
            f"{frozen}."
        )
        yield Violation(((*section_keys, "groups"),), f"{format_keys((*section_keys, 'groups'))}: {why}")
        return
    while why := find_optimizer_error(settings):
        option = find_invalid_option(settings, why)
        keys: Keys = (*section_keys, option)
        yield Violation((keys, (*section_keys, "name")), f"{format_keys(keys)}: {why}")
        if option == "name":
            return
        settings = _drop_option(settings, option)


def find_optimizer_error(settings: Mapping[str, Any]) -> str:
    """Return the constructor's error message, or "". Cost: 0.3 ms."""
    from ripieno.trainers.errors import OptimizerInvalid
    from ripieno.trainers.optimizing.optimizer_settings_check import check_optimizer

    try:
        if settings["name"] != CONFIGURED:  # checked together with the task
            check_optimizer(settings)
    except OptimizerInvalid as error:
        return f"{error.name!r}: {error.problem.rstrip('.')}."
    return ""


def find_invalid_option(settings: Mapping[str, Any], why: str) -> str:
    """Return the option whose removal changes the error `why`, or "name" if there is none."""
    options = (option for option in settings if option not in ("name", "lr"))
    return next((option for option in options if find_optimizer_error(_drop_option(settings, option)) != why), "name")


def _drop_option(settings: Mapping[str, Any], option: str) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if name != option}


def check_scheduler(section: str, schedule: Schedule, optimizer: Optimizer, steps: int) -> Iterator[Violation]:
    """Yield the scheduler's errors. Errors of the optimizer are reported elsewhere."""
    from ripieno.trainers.errors import OptimizerInvalid, ScheduleInvalid
    from ripieno.trainers.optimizing.lr_schedules import check_schedule

    if CONFIGURED in (schedule.name, optimizer.name):  # checked together with the task
        return
    keys: Keys = (*section.split("."), "learning_rate_schedule")
    try:
        settings = resolve_percentages(schedule.settings, steps + 1)
        assert isinstance(settings, Mapping)
        check_schedule(settings, optimizer.settings, steps)
    except ScheduleInvalid as error:
        related = (keys, (keys[0], "epochs"), (keys[0], "workers"), ("task",))
        yield Violation(related, f"{format_keys(keys)}: {error.name!r}: {error.problem.rstrip('.')}.")
    except OptimizerInvalid:
        return
