"""The optimizer options at one point of a schedule, which a spec names or the task configures itself."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial
from typing import Any

from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.models.reserved_kwarg_names import COVERING
from ripieno.trainers.optimizing.lr_schedules import Scheduled
from ripieno.trainers.optimizing.task_schedule import TaskSchedule
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.configured_optimizer import Configured, Length
from ripieno.trainers.training.worker_context import Context, SingleItemCache


def compute_scheduled_options(
    context: Context, scheduled: Scheduled, optimizer: Mapping[str, Any], arguments: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the options that the schedule sets for the model of these arguments. Raises ScheduleInvalid."""
    if scheduled.schedule["name"] != CONFIGURED:
        return context.scheduled(scheduled, optimizer)
    cache: SingleItemCache[Any] = context._schedules
    key = json.dumps([scheduled.schedule, optimizer, arguments], sort_keys=True)
    configure = partial(_configure, context, arguments)
    schedule: TaskSchedule = cache.get(key, lambda: TaskSchedule(configure, scheduled.schedule, optimizer))
    return schedule.at(scheduled.count)


def _configure(context: Context, arguments: Mapping[str, Any], length: Length) -> Configured | None:
    if COVERING not in arguments:
        return context.task._configure_optimizers(context.outline(arguments).module, length)
    with seed_rngs(0, CPU):  # a supernet is not the task's own module
        largest = build_model(context.task, {name: value for name, value in arguments.items() if name != COVERING})
    return context.task._configure_optimizers(largest, length)
