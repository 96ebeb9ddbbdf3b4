"""The signal that asks a run to stop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import COMMAND, FIND_PORT, Actions, EventBatch


class Stop(Protocol):
    """A stop signal. Calling it returns whether it is set; `notify` registers a callback that fires once when it is."""

    def __call__(self) -> bool: ...
    def notify(self, callback: Callable[[], None]) -> None: ...


class NeverStop:
    """A stop signal that is never set."""

    def __call__(self) -> bool:
        return False

    def notify(self, callback: Callable[[], None]) -> None:
        """Ignore the callback."""


class StopBeforeRestart:
    """A stop signal that is also set when this engine prepares a second start of a command. It observes the engine."""

    def __init__(self, stop: Stop) -> None:
        self._stop = stop
        self._has_started = False
        self._is_restarting = False

    def __call__(self) -> bool:
        return self._is_restarting or self._stop()

    def notify(self, callback: Callable[[], None]) -> None:
        self._stop.notify(callback)  # the engine is awake when it observes a restart

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        kinds = {assignment.work.kind for assignment in actions.submit}
        if self._has_started and FIND_PORT in kinds and not self():
            self._is_restarting = True
            Warn.REFUSED.emit("command_not_restarted")
        self._has_started |= COMMAND in kinds
