"""The scheduler that a task configures itself, such as a LightningModule's, as a function of the step count."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import ceil, isclose
from typing import Any

import msgspec
from torch.optim.lr_scheduler import ReduceLROnPlateau

from ripieno.trainers.errors import ScheduleInvalid
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.optimizing.lr_schedules import PAST_END_MESSAGE, SCHEDULED
from ripieno.trainers.tasks.configured_optimizer import Configured, Length, get_base_lr


class TaskScheduleSettings(msgspec.Struct, frozen=True):
    """The planned training, in optimizer `steps` and `epochs`.

    Attributes:
        period: The increase of the schedule's count in one epoch. Default: the steps of one epoch.
    """

    steps: int
    epochs: float
    max_steps: int | None = None
    period: int | None = None


class TaskSchedule:
    """Steps the task's own scheduler as Lightning's Trainer does, to compute the options at any step.

    Args:
        configure: Returns a new optimizer and scheduler of the task.
        settings: See `TaskScheduleSettings`.
        optimizer: Settings of the scheduled optimizer. If its `lr` is not the task's, all rates are scaled to it.
    """

    def __init__(
        self,
        configure: Callable[[Length], Configured | None],
        settings: Mapping[str, Any],
        optimizer: Mapping[str, Any],
    ) -> None:
        plan = msgspec.convert(settings, TaskScheduleSettings)
        self._configure, self._length = configure, Length(plan.steps, ceil(plan.epochs), plan.max_steps)
        self._period, self._lr = plan.period or max(1, int(plan.steps / plan.epochs + 1e-9)), optimizer["lr"]
        self.end: int | None = None  # the schedule's last step, known once it has been exceeded
        self._begin()

    def at(self, count: int) -> Mapping[str, Any]:
        """Return the optimizer's lr, and its momentum or betas if they change. Raises ScheduleInvalid."""
        if count < self._count:
            self._begin()
        if (configured := self._configured) is None or configured.scheduler is None:
            return {"lr": self._lr}
        while self._count < count and self.end is None:
            epoch, step = divmod(self._count, self._period)
            is_due = configured.interval == "step" or step + 1 == self._period
            if is_due and ((step if configured.interval == "step" else epoch) + 1) % configured.frequency == 0:
                self._step(configured)
            self._count += 1
        return self._read_options(configured)

    def _begin(self) -> None:
        self._configured, self._count, self.end = self._configure(self._length), 0, None
        if (configured := self._configured) is None:
            return
        if isinstance(configured.scheduler, ReduceLROnPlateau):
            raise ScheduleInvalid(CONFIGURED, "ReduceLROnPlateau depends on a metric, which only `train` supports")
        self._main = configured.main_group
        self._first = [(group, {**group, "params": []}) for group in configured.optimizer.param_groups]
        self._base_lr = get_base_lr(self._main)
        for group in configured.optimizer.param_groups:
            group["params"] = []  # the schedule may outlive the model
        configured.optimizer.state.clear()
        configured.optimizer._opt_called = True  # type: ignore[attr-defined]  # avoids torch's warning about step order

    def _step(self, configured: Configured) -> None:
        try:
            with configured.attach():
                configured.scheduler.step()
        except Exception as error:  # the user's code may raise anything
            if PAST_END_MESSAGE not in str(error):
                problem = f"{type(configured.scheduler).__name__}.step() failed: {type(error).__name__}: {error}"
                raise ScheduleInvalid(CONFIGURED, problem) from error
            self.end = self._count

    def _read_options(self, configured: Configured) -> Mapping[str, Any]:
        lr, name = float(self._main["lr"]), type(configured.scheduler).__name__
        options = {"lr": lr if self._lr == self._base_lr else lr / self._base_lr * self._lr}
        for group, first in self._first:
            if not isclose(float(group["lr"]), lr / self._base_lr * get_base_lr(first), rel_tol=1e-6, abs_tol=1e-15):
                raise ScheduleInvalid(CONFIGURED, f"{name} does not scale the rates of all parameter groups alike")
            for key in first.keys() - {"lr", "params"}:
                if key in SCHEDULED and "max_momentum" in group and group[key] == self._main[key]:
                    options[key] = group[key]
                elif group[key] != first[key]:
                    raise ScheduleInvalid(CONFIGURED, f"{name} changes a group's {key}, which is not supported")
        return options
